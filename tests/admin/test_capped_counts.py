"""Tests for job counts that reach their cap and are therefore lower bounds."""

from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.db.models.functions import Now
from django.test import Client

from django_pgqueue import operations
from django_pgqueue.models import Job
from django_pgqueue.monitoring import status

pytestmark = pytest.mark.django_db
HOUR = timedelta(hours=1)
FUTURE = {"state": "scheduled", "run_after": Now() + HOUR}
OVERDUE = {"state": "scheduled", "run_after": Now() - HOUR}


@pytest.fixture(autouse=True)
def cap_counts_at_four(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "MAX_COUNTED_JOBS", 4)
    monkeypatch.setattr(status, "MAX_COUNTED_BLOCKED_JOBS", 4)


def add_jobs(queue: str, count: int, **columns: Any) -> None:
    Job.objects.bulk_create(Job(task="t", queue=queue, **columns) for _ in range(count))


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        (FUTURE, ("scheduled",)),
        (OVERDUE, ("scheduled", "overdue")),
        ({"state": "running", "lease_until": Now(), "generation": 1}, ("running", "expired")),
        ({"state": "blocked", "limit_key": "key"}, ("blocked",)),
        ({"state": "blocked", "awaits_prerequisites": True}, ("blocked",)),
    ],
)
def test_count_is_capped_when_another_queue_exceeds_the_shared_cap(
    columns: dict[str, Any], expected: tuple[str, ...]
) -> None:
    add_jobs("large", 4, **columns)
    assert operations.queue_status(["small"])[0].capped_counts == ()
    add_jobs("large", 1, **columns)
    assert operations.queue_status(["small"])[0].capped_counts == expected


def test_ready_count_is_capped_per_queue() -> None:
    add_jobs("large", 6)
    add_jobs("small", 4)
    statuses = operations.queue_status(["large", "small"])
    assert [status.format_job_count([queue], "ready") for queue in statuses] == ["4+", "4"]


def test_jobs_scheduled_for_later_do_not_hide_an_overdue_job() -> None:
    add_jobs("large", 6, **FUTURE)
    add_jobs("small", 1, **OVERDUE)
    assert status.format_job_count(operations.queue_status(["small"]), "overdue") == "1"


@pytest.mark.django_db(transaction=True)
def test_admin_and_commands_mark_a_partly_counted_queue(superuser_client: Client) -> None:
    add_jobs("small", 2, **FUTURE)
    add_jobs("large", 6, **FUTURE)
    for url in ("/admin/django_pgqueue/", "/admin/django_pgqueue/queue/"):
        assert ">3+<" in superuser_client.get(url).content.decode(), url
    for subcommand in (["status"], ["queues", "list"]):
        output = StringIO()
        call_command("pgqueue", *subcommand, stdout=output)
        assert "3+" in output.getvalue().split(), subcommand
