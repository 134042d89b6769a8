"""Tests for the admin when the queue uses a separate database."""

from collections.abc import Callable
from typing import Any

import pytest
from django.db import connections
from django.test import Client

from django_pgqueue.models import Failure, Job, Schedule
from tests.admin.paths import JOBS


class OtherDatabaseRouter:
    """A router that writes the queue's models to the `other` database."""

    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        """Send reads of the queue's tables to a database that must not be used."""
        return "default" if model._meta.app_label == "django_pgqueue" else None

    def db_for_write(self, model: Any, **hints: Any) -> str | None:
        """Send the queue's tables to `other`."""
        return "other" if model._meta.app_label == "django_pgqueue" else None


@pytest.mark.django_db(databases=["default", "other"])
def test_admin_pages_and_actions_use_the_configured_queue_database(
    superuser_client: Client,
    settings: Any,
    insert_jobs: Callable[..., None],
    run_action: Callable[..., list[str]],
) -> None:
    settings.DATABASE_ROUTERS = [f"{__name__}.OtherDatabaseRouter"]
    insert_jobs(3, "failed", using="other")
    jobs = list(Job.objects.using("other").order_by("-pk"))
    for job in jobs:
        Failure.objects.using("other").create(job=job, generation=1, kind="error", message="boom")
    assert [job.pk for job in superuser_client.get(JOBS).context["cl"].result_list] == [
        job.pk for job in jobs
    ]
    page = superuser_client.get(f"{JOBS}{jobs[0].pk}/change/")
    assert "boom" in page.content.decode()
    assert run_action(superuser_client, "retry_jobs", jobs[0]) == ["1 job changed (1 ready)."]
    assert superuser_client.post(f"{JOBS}{jobs[1].pk}/retry/").status_code == 302
    assert superuser_client.post(f"{JOBS}{jobs[2].pk}/delete/", {"post": "yes"}).status_code == 302
    assert sorted(Job.objects.using("other").values_list("state", flat=True)) == ["ready", "ready"]
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT count(*) FROM django_pgqueue_job")
        assert cursor.fetchone() == (0,)


@pytest.mark.django_db(databases=["default", "other"])
def test_schedule_admin_uses_the_configured_queue_database(superuser_client: Client, settings: Any) -> None:
    settings.DATABASE_ROUTERS = [f"{__name__}.OtherDatabaseRouter"]
    url = "/admin/django_pgqueue/schedule/"
    form_data = {"name": "nightly", "task": "testproject.shop.tasks.send_receipt", "rule": "0 3 * * *"}
    options = {"enabled": "on", "catch_up": "one", "overlap": "allow", "arguments": '{"args": [7]}'}
    assert superuser_client.post(f"{url}add/", {**form_data, **options}).status_code == 302
    schedule = Schedule.objects.using("other").get()
    assert superuser_client.post(f"{url}{schedule.pk}/run/").status_code == 302
    assert Job.objects.using("other").get().payload == {"args": [7], "kwargs": {}}
    assert (
        superuser_client.post(
            f"{url}{schedule.pk}/change/", {**form_data, **options, "rule": "0 4 * * *"}
        ).status_code
        == 302
    )
    assert Schedule.objects.using("other").get().rule == "0 4 * * *"
    chosen = {"_selected_action": str(schedule.pk), "action": "delete_selected", "post": "yes"}
    assert superuser_client.post(url, chosen).status_code == 302
    assert not Schedule.objects.using("other").exists()
