"""Tests that the admin, the command and `operations` count the workflow steps that change with their jobs."""

from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.db import transaction
from django.test import Client

from django_pgqueue import chain, group, operations, task
from django_pgqueue.models import Event, Job
from tests.admin.helpers import get_form_data, get_messages, get_page_text
from tests.admin.paths import JOBS
from tests.support.jobs import claim_one

pytestmark = pytest.mark.django_db(transaction=True)


@task
def first() -> None: ...


@task
def later() -> None: ...


def enqueue_chains(action: str) -> None:
    for _ in range(3):
        chain(first.s(), later.s(), later.s()).enqueue()
    if action == "retry":
        operations.cancel(Job.objects.filter(task=first.module_path))


@pytest.mark.parametrize(
    ("action", "verb", "state"),
    [
        ("cancel_jobs", "cancels", "cancelled"),
        ("delete_selected", "cancels", "cancelled"),
        ("retry_jobs", "retries", "blocked"),
    ],
)
def test_admin_counts_later_steps(superuser_client: Client, action: str, verb: str, state: str) -> None:
    enqueue_chains(action.partition("_")[0])
    url = f"{JOBS}?task={first.module_path}"
    page = superuser_client.post(url, {"action": action, "select_across": "1", "_selected_action": "1"})
    assert f"This also {verb} 6 later steps." in get_page_text(page)
    jobs, steps = get_messages(superuser_client.post(url, get_form_data(page), follow=True))
    past = {"cancels": "cancelled", "retries": "retried"}[verb]
    assert jobs.startswith("3 jobs") and steps == f"Also {past} 6 later steps."
    assert Job.objects.filter(task=later.module_path, state=state).count() == 6


@pytest.mark.parametrize(("action", "verb"), [("cancel", "cancel"), ("delete", "cancel"), ("retry", "retry")])
def test_command_counts_later_steps(action: str, verb: str) -> None:
    enqueue_chains(action)
    out, args = StringIO(), ["jobs", action, "--task", first.module_path]
    args += ["--state", "cancelled"] * (action == "retry")
    call_command("pgqueue", *args, "--dry-run", stdout=out)
    assert f"Would also {verb} 6 later steps." in out.getvalue()
    call_command("pgqueue", *args, stdout=out)
    assert "this also changes 6 later steps" in out.getvalue()


@pytest.mark.parametrize("action", ["cancel", "delete", "retry"])
def test_operation_returns_later_steps(action: str) -> None:
    enqueue_chains(action)
    ids = list(Job.objects.order_by("pk").values_list("pk", flat=True))
    operation = getattr(operations, action)
    assert operation(ids[0]).later_steps == {ids[1], ids[2]}
    result = operation([ids[3], ids[4], ids[6]])
    assert (result.changed, result.later_steps) == (3, {ids[5], ids[7], ids[8]})


def test_step_is_counted_once_across_batches_of_one_transaction(monkeypatch: Any) -> None:
    monkeypatch.setattr("django_pgqueue.operations.transitions.BATCH_SIZE", 1)
    *selected, last = chain(group(first.s(), first.s()), later.s(), later.s()).enqueue()
    with transaction.atomic():
        result = operations.cancel(selected)
    assert (result.changed, result.later_steps) == (3, {int(last.id)})


def test_steps_after_a_running_job_are_not_reported_as_cancelled_yet(superuser_client: Client) -> None:
    running, _step = chain(first.s(), later.s()).enqueue()
    claim_one()
    assert get_messages(superuser_client.post(f"{JOBS}{running.id}/cancel/", follow=True)) == [
        "1 job changed (1 cancellation requested).",
        "This also cancels 1 later step.",
    ]


def test_selected_step_is_counted_once_across_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_pgqueue.operations.transitions.BATCH_SIZE", 4)
    enqueue_chains("cancel")
    result = operations.cancel(Job.objects.all())
    assert (result.changed + len(result.later_steps), result.skipped) == (9, {})


def test_retry_leaves_the_steps_behind_a_deleted_one_cancelled(superuser_client: Client) -> None:
    steps = chain(first.s(), later.s(), later.s(), later.s(), later.s()).enqueue()
    head, kept, deleted, *behind = (int(step.id) for step in steps)
    operations.cancel(head)
    operations.delete(deleted)
    page = superuser_client.post(
        f"{JOBS}?task={first.module_path}",
        {"action": "retry_jobs", "select_across": "1", "_selected_action": "1"},
    )
    assert "This also retries 1 later step." in get_page_text(page)
    assert operations.retry(head).later_steps == {kept}
    assert sorted(Job.objects.filter(state="cancelled").values_list("pk", flat=True)) == behind
    assert not Event.objects.filter(job_id__in=behind, kind="retried").exists()


def test_retry_leaves_a_step_that_needs_a_deleted_member_of_a_group() -> None:
    head, deleted, kept, _last = chain(first.s(), group(later.s(), later.s()), later.s()).enqueue()
    operations.cancel(head)
    operations.delete(deleted)
    assert operations.retry(head).later_steps == {int(kept.id)}


def test_result_is_in_the_language_of_the_page(
    superuser_client: Client, make_job: Any, run_action: Any, settings: Any
) -> None:
    settings.LANGUAGE_CODE = "de"
    changed, skipped = run_action(superuser_client, "retry_jobs", make_job("failed"), make_job("running"))
    assert "(1 bereit)" in changed and "der Job läuft" in skipped
    assert operations.retry([make_job("running")]).skipped == {"is running": 1}
