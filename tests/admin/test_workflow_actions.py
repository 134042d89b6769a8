"""Tests for what the admin and `pgqueue jobs` ask and report when they change the jobs of workflows."""

import re
from datetime import timedelta
from html import unescape
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.test import Client
from django.utils import timezone

from django_pgqueue import chain, group, operations, task
from django_pgqueue.constants import SETTLE_TASK
from django_pgqueue.models import Failure, Job
from django_pgqueue.testing import run_jobs
from testproject import consumer
from tests.admin.helpers import get_messages, get_page_text
from tests.admin.paths import JOBS
from tests.support.commands import run_jobs_command
from tests.support.jobs import claim_one

pytestmark = pytest.mark.django_db(transaction=True)

STARTS_ONE = "This starts the on_failure step of 1 workflow, which ends Retry for all its jobs."
REMOVES_ONE = "This removes the on_failure step of 1 workflow, so its work will not be undone."


@task
def step() -> None: ...


@task
def undo() -> None: ...


class Terminal(StringIO):
    def isatty(self) -> bool:
        return True


def enqueue_half_finished(count: int = 1) -> list[int]:
    """Return the IDs of a workflow's done, ready, blocked and settling jobs, after enqueueing `count` of them."""
    first, later = (step.using(headers={"tenant": 4}, priority=priority).s() for priority in (1, 0))
    for _ in range(count):
        ids = chain(first, later, later).enqueue(on_failure=undo.using(headers={"tenant": 4}).s()).ids
        consumer.complete(claim_one())
    Job.objects.update(
        enqueued_at=timezone.now() - timedelta(days=2), run_after=timezone.now() - timedelta(days=2)
    )
    return [*ids, ids[-1] + 1]


def count_compensations() -> int:
    run_jobs(until_idle=True)
    return Job.objects.filter(task=undo.module_path, state="done").count()


def submit(client: Client, page: Any, **values: str) -> list[str]:
    """Send every field of a confirmation page, as a browser does, and return the resulting messages."""
    data: dict[str, list[str]] = {name: [value] for name, value in values.items()}
    for name, value in re.findall(r'<input type="hidden" name="([^"]+)" value="([^"]*)"', page.text):
        data.setdefault(name, []).append(unescape(value))
    response = client.post(page.wsgi_request.get_full_path(), data, follow=True)
    assert response.status_code == 200
    return get_messages(response)


def select_all(client: Client, action: str, query: str = "") -> Any:
    return client.post(JOBS + query, {"action": action, "select_across": "1", "_selected_action": "1"})


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("query", ["queue=default", "age=over-24h", "q=tenant%3D4"])
def test_bulk_cancellation_in_the_admin_undoes_every_workflow(superuser_client: Client, query: str) -> None:
    enqueue_half_finished(40)
    page = select_all(superuser_client, "cancel_jobs", f"?state=unfinished&{query}")
    text = get_page_text(page)
    assert "Cancel 80 jobs? This starts the on_failure steps of 40 workflows, which ends Retry" in text
    assert "skipped" not in text and SETTLE_TASK not in text
    assert submit(superuser_client, page) == ["80 jobs changed (80 cancelled)."]
    assert count_compensations() == 40


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("option", ["--queue-name=default", "--older-than=1d", "--where=tenant=4"])
def test_bulk_cancellation_by_the_command_undoes_every_workflow(option: str) -> None:
    enqueue_half_finished(40)
    warning = "This starts the on_failure steps of 40 workflows, which ends Retry for all their jobs.\n"
    assert run_jobs_command("cancel", option, "--dry-run")[0].startswith(
        f"{warning}Would apply cancel to 80 jobs"
    )
    assert run_jobs_command("cancel", option)[0] == f"{warning}80 jobs changed (80 cancelled)\n"
    assert count_compensations() == 40


@pytest.mark.parametrize("how", ["button", "workflow button", "ticked row", "deletion"])
def test_admin_asks_before_one_job_starts_a_compensation(superuser_client: Client, how: str) -> None:
    _, ready, _, _ = enqueue_half_finished()
    url, data = {
        "button": (f"{JOBS}{ready}/cancel/", {}),
        "workflow button": (f"{JOBS}{ready}/cancel-workflow/", {}),
        "ticked row": (JOBS, {"action": "cancel_jobs", "_selected_action": ready}),
        "deletion": (f"{JOBS}{ready}/delete/", {}),
    }[how]
    page = superuser_client.post(url, data)
    assert STARTS_ONE in get_page_text(page) and Job.objects.unfinished().count() == 3
    submit(superuser_client, page)
    assert count_compensations() == 1


@pytest.mark.parametrize("is_needed", [True, False])
def test_deleting_a_done_step_warns_only_if_a_later_step_needs_it(is_needed: bool) -> None:
    workflow = group(step.s(), step.s()).then(step.s()) if is_needed else chain(*[step.s()] * 3)
    pk = workflow.enqueue(on_failure=undo.s()).workflow_id
    for _ in range(1 if is_needed else 2):
        consumer.complete(claim_one())
    assert (STARTS_ONE in run_jobs_command("delete", str(pk))[0]) == is_needed
    assert count_compensations() == is_needed


def test_deletion_says_first_that_it_removes_a_compensation(superuser_client: Client) -> None:
    enqueue_half_finished()
    dry_run, _ = run_jobs_command("delete", "--all", "--dry-run")
    assert dry_run.startswith(f"{REMOVES_ONE}\nWould apply delete to 4 jobs")
    page = select_all(superuser_client, "delete_selected")
    assert REMOVES_ONE in get_page_text(page) and "This starts" not in get_page_text(page)
    assert submit(superuser_client, page) == ["4 jobs changed (4 deleted)."]
    enqueue_half_finished()
    assert run_jobs_command("delete", "--where=tenant=4")[0] == f"{REMOVES_ONE}\n4 jobs changed (4 deleted)\n"
    assert not Job.objects.exists()


@pytest.mark.parametrize(
    ("action", "text"), [("cancel", "only deleting it prevents that"), ("delete", REMOVES_ONE)]
)
def test_only_deletion_removes_an_enqueued_compensation_and_asks_first(
    superuser_client: Client, action, text
) -> None:
    operations.cancel(enqueue_half_finished()[1])
    run_jobs()
    waiting = Job.objects.ready().get(task=undo.module_path)
    assert text in get_page_text(superuser_client.post(f"{JOBS}{waiting.pk}/{action}/", follow=True))
    assert Job.objects.ready().filter(pk=waiting.pk).exists()


@pytest.mark.parametrize(
    ("answer", "options", "is_cancelled"),
    [("yes\n", [], True), ("no\n", [], False), ("", [], False), ("", ["--noinput"], True)],
)
@pytest.mark.parametrize("action", ["cancel", "delete"])
def test_command_asks_at_a_terminal(
    monkeypatch: pytest.MonkeyPatch, action: str, answer: str, options: list[str], is_cancelled: bool
) -> None:
    _, ready, _, _ = enqueue_half_finished()
    monkeypatch.setattr("sys.stdin", Terminal(answer))
    arguments, out = ["pgqueue", "jobs", action, str(ready), *options], Terminal()
    if is_cancelled:
        call_command(*arguments, stdout=out)
    else:
        with pytest.raises(CommandError, match="No jobs were changed"):
            call_command(*arguments, stdout=out)
    assert STARTS_ONE in out.getvalue() and ("Type 'yes'" in out.getvalue()) == (not options)
    assert count_compensations() == is_cancelled


def test_workflow_without_compensation_is_cancelled_without_a_question(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = (chain(step.s(), step.s()).enqueue().workflow_id for _ in range(2))
    monkeypatch.setattr("sys.stdin", Terminal())
    call_command("pgqueue", "jobs", "cancel", str(first), stdout=Terminal())
    superuser_client.post(f"{JOBS}{second}/cancel/")
    assert not Job.objects.unfinished().exists()


def test_settling_job_is_neither_cancelled_nor_counted(superuser_client: Client) -> None:
    *_, blocked, settling = enqueue_half_finished()
    page = superuser_client.post(JOBS, {"action": "cancel_jobs", "_selected_action": [blocked, settling]})
    assert "Cancel 1 job?" in get_page_text(page) and "1 skipped: the job undoes" in get_page_text(page)
    with pytest.raises(CommandError, match="Some jobs were not changed"):
        run_jobs_command("cancel", str(settling))
    assert count_compensations() == 0
    step.enqueue()
    run_jobs()
    assert "4 jobs changed" in run_jobs_command("retry", "--state=done", "--limit=4")[0]


def test_failed_settling_job_can_be_retried(superuser_client: Client) -> None:
    _, ready, _, settling = enqueue_half_finished()
    operations.cancel(ready)
    Job.objects.filter(pk=settling).update(state="failed", finished_at=timezone.now())
    (button,) = superuser_client.get(f"{JOBS}{settling}/change/").context["job_actions"]
    superuser_client.post(button["url"])
    assert count_compensations() == 1


@pytest.mark.slow
def test_workflow_of_thousands_of_jobs_is_cancelled_and_retried_with_the_confirmed_count(
    superuser_client: Client,
) -> None:
    pk = step.s().then(group([step.s()] * 2_099)).enqueue().workflow_id
    page = superuser_client.post(f"{JOBS}{pk}/cancel-workflow/")
    assert "Cancel 2,100 jobs?" in get_page_text(page)
    assert submit(superuser_client, page) == ["2,100 jobs changed (2,100 cancelled)."]
    page = select_all(superuser_client, "retry_jobs", f"?q=workflow%3D{pk}")
    assert "Retry 2,100 jobs?" in get_page_text(page) and f"Workflow: #{pk}" in get_page_text(page)
    assert submit(superuser_client, page) == ["2,100 jobs changed (2,099 blocked, 1 ready)."]
    assert run_jobs_command("cancel", f"--workflow={pk}")[0] == "2,100 jobs changed (2,100 cancelled)\n"


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("action", "state", "result"),
    [
        ("retry_jobs", "failed", "ready"),
        ("cancel_jobs", "ready", "cancelled"),
        ("run_jobs_now", "scheduled", "ready"),
        ("move_jobs", "ready", "ready"),
        ("delete_selected", "done", "deleted"),
        ("failure group", "failed", "ready"),
    ],
)
def test_every_confirmation_accepts_thousands_of_jobs(
    superuser_client: Client, insert_jobs: Any, action: str, state: str, result: str
) -> None:
    insert_jobs(2_100, state)
    if action == "failure group":
        Job.objects.update(task="t")
        Failure.objects.bulk_create(
            Failure(job=job, task="t", generation=1, kind="error") for job in Job.objects.all()
        )
        (row,) = superuser_client.get("/admin/django_pgqueue/failure/groups/").context["rows"]
        page = superuser_client.post(row.retry_url, {"select_across": "1"})
    else:
        page = select_all(superuser_client, action)
    values = {"priority": "3"} if action == "move_jobs" else {}
    assert submit(superuser_client, page, **values) == [f"2,100 jobs changed (2,100 {result})."]


def test_cancelling_a_workflow_does_not_count_a_job_that_is_already_stopping(
    superuser_client: Client,
) -> None:
    pk = group(step.s(), step.s()).enqueue().workflow_id
    claim_one()
    operations.cancel(pk)
    page = superuser_client.post(f"{JOBS}{pk}/cancel-workflow/")
    assert "Cancel 1 job?" in get_page_text(page)
    assert submit(superuser_client, page) == ["1 job changed (1 cancelled)."]


def test_button_of_a_finished_workflow_says_so(superuser_client: Client) -> None:
    url = f"{JOBS}{chain(step.s(), step.s()).enqueue().workflow_id}/cancel-workflow/"
    page = superuser_client.post(url)
    run_jobs()
    assert get_messages(superuser_client.post(url, follow=True)) == ["The workflow has already finished."]
    assert submit(superuser_client, page) == ["The workflow has already finished."]


def test_run_now_does_not_call_a_blocked_step_due(superuser_client: Client) -> None:
    later = step.using(run_after=timezone.now() + timedelta(days=1))
    pk = chain(step.s(), later.s()).enqueue().last.id
    assert get_messages(superuser_client.post(f"{JOBS}{pk}/run_now/", follow=True)) == [
        "1 job changed (1 blocked)."
    ]
    assert Job.objects.get(pk=pk).state == "blocked"
