"""Tests for admin actions on jobs: state changes, confirmation pages and result messages."""

import re
from collections.abc import Callable, Iterator
from datetime import timedelta

import psycopg
import pytest
from django.contrib.admin.models import LogEntry
from django.db import connection
from django.db.models import F
from django.db.models.functions import Now
from django.test import Client

from django_pgqueue.admin.jobs import actions
from django_pgqueue.models import Event, Job
from tests.admin.helpers import get_form_data, get_page_text
from tests.admin.paths import JOBS
from tests.support.concurrency import lock_until_awaited

MakeJob = Callable[..., Job]
RunAction = Callable[..., list[str]]


@pytest.fixture
def jobs_by_state(make_job: MakeJob) -> dict[str, Job]:
    """Return one job of each state."""
    states = ("scheduled", "ready", "running", "done", "failed", "cancelled")
    return {state: make_job(state, generation=3, attempts=2) for state in states}


def states(jobs: dict[str, Job]) -> dict[str, str]:
    """Map each job's original state to its current state."""
    now = dict(Job.objects.values_list("pk", "state"))
    return {old: now[job.pk] for old, job in jobs.items()}


@pytest.mark.slow
def test_retry_action_changes_only_finished_jobs(
    superuser_client: Client, jobs_by_state: dict[str, Job], run_action: RunAction
) -> None:
    messages = run_action(superuser_client, "retry_jobs", *jobs_by_state.values(), post="yes")
    assert messages == [
        "3 jobs changed (3 ready).",
        "1 skipped: the job is ready.",
        "1 skipped: the job is running.",
        "1 skipped: the job is scheduled.",
    ]
    assert states(jobs_by_state) == {
        "scheduled": "scheduled",
        "ready": "ready",
        "running": "running",
        "done": "ready",
        "failed": "ready",
        "cancelled": "ready",
    }
    retried = Job.objects.get(pk=jobs_by_state["failed"].pk)
    assert (retried.attempts, retried.generation) == (0, 3)
    running = Job.objects.get(pk=jobs_by_state["running"].pk)
    assert (running.generation, running.lease_until) == (3, jobs_by_state["running"].lease_until)


@pytest.mark.slow
def test_cancel_reports_result_for_each_state(
    superuser_client: Client, jobs_by_state: dict[str, Job], run_action: RunAction
) -> None:
    messages = run_action(superuser_client, "cancel_jobs", *jobs_by_state.values())
    assert messages == [
        "3 jobs changed (2 cancelled, 1 cancellation requested).",
        "1 skipped: the job has already finished as cancelled.",
        "1 skipped: the job has already finished as done.",
        "1 skipped: the job has already finished as failed.",
    ]
    assert states(jobs_by_state)["running"] == "running"
    assert Job.objects.get(pk=jobs_by_state["running"].pk).cancel_requested_at is not None


def test_run_now_changes_only_scheduled_jobs(
    superuser_client: Client, jobs_by_state: dict[str, Job], run_action: RunAction
) -> None:
    messages = run_action(superuser_client, "run_jobs_now", *jobs_by_state.values())
    assert messages[0] == "1 job changed (1 ready)."
    assert len(messages) == 6
    changed = {old for old, new in states(jobs_by_state).items() if old != new}
    assert changed == {"scheduled"}


@pytest.mark.parametrize(
    ("button_name", "state", "after"),
    [("retry", "failed", "ready"), ("cancel", "ready", "cancelled"), ("run_now", "scheduled", "ready")],
)
def test_detail_page_buttons_change_job_state(
    button_name: str, state: str, after: str, superuser_client: Client, make_job: MakeJob
) -> None:
    job = make_job(state)
    page = superuser_client.get(f"{JOBS}{job.pk}/change/").content.decode()
    assert f'action="{JOBS}{job.pk}/{button_name}/"' in page
    response = superuser_client.post(f"{JOBS}{job.pk}/{button_name}/", follow=True)
    assert response.redirect_chain == [(f"{JOBS}{job.pk}/change/", 302)]
    assert len(list(response.context["messages"])) == 1
    assert Job.objects.get().state == after


@pytest.mark.slow
def test_detail_page_offers_only_actions_valid_for_state(
    superuser_client: Client, jobs_by_state: dict[str, Job]
) -> None:
    offered = {
        state: {
            button_name["name"]
            for button_name in superuser_client.get(f"{JOBS}{job.pk}/change/").context["job_actions"]
        }
        for state, job in jobs_by_state.items()
    }
    assert offered == {
        "scheduled": {"run_now", "move", "cancel"},
        "ready": {"move", "cancel"},
        "running": {"cancel"},
        "done": {"retry"},
        "failed": {"retry"},
        "cancelled": {"retry"},
    }


def test_action_on_deleted_job_shows_message(superuser_client: Client, db: None) -> None:
    response = superuser_client.post(f"{JOBS}77/retry/", follow=True)
    assert "1 skipped: the job no longer exists." in map(str, response.context["messages"])


def test_retry_fails_on_unique_key_conflict(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    old, _live = make_job("failed", unique_key="k"), make_job("ready", unique_key="k")
    assert run_action(superuser_client, "retry_jobs", old) == [
        "1 skipped: another unfinished job has the same unique key."
    ]


def test_selected_job_no_longer_matching_filter_is_reported(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    job = make_job("running")
    assert run_action(superuser_client, "retry_jobs", job, query="?state=failed") == [
        "1 skipped: the job is running."
    ]


def test_action_creates_log_entry_only_for_changed_jobs(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    jobs = [make_job("failed"), make_job("running")]
    run_action(superuser_client, "retry_jobs", *jobs)
    assert [(entry.object_id, entry.change_message) for entry in LogEntry.objects.all()] == [
        (str(jobs[0].pk), "Retry")
    ]


@pytest.mark.parametrize("number", [1_500, pytest.param(5_000, marks=pytest.mark.nightly)])
@pytest.mark.django_db(transaction=True)
def test_retry_action_handles_thousands_of_jobs_selected_across_pages(
    number: int,
    superuser_client: Client,
    insert_jobs: Callable[..., None],
    make_job: MakeJob,
    run_action: RunAction,
) -> None:
    """The selection exceeds Django's limit of 1,000 form fields. Each request retries all jobs or reports how
    many remain.
    """
    insert_jobs(number)
    running = make_job("running")
    remaining = number
    while remaining:
        selected = Job.objects.filter(state="failed").order_by("-pk")[:50]
        messages = run_action(
            superuser_client, "retry_jobs", *selected, across=True, query="?state=failed", post="yes"
        )
        not_reached = Job.objects.filter(state="failed").count()
        assert not_reached < remaining
        assert messages[0] == f"{remaining - not_reached:,} jobs changed ({remaining - not_reached:,} ready)."
        assert len(messages) == (2 if not_reached else 1)
        remaining = not_reached
    assert (
        Job.objects.filter(state="ready").count()
        == Event.objects.count()
        == LogEntry.objects.count()
        == number
    )
    assert Job.objects.get(pk=running.pk).state == "running"


def test_select_all_includes_the_jobs_that_a_long_list_leaves_out(
    superuser_client: Client,
    insert_jobs: Callable[..., None],
    run_action: RunAction,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("django_pgqueue.monitoring.counts.MAX_COUNT", 70)
    insert_jobs(100)
    job = Job.objects.latest("pk")
    assert run_action(
        superuser_client, "retry_jobs", job, across=True, query="?state=failed", post="yes"
    ) == ["100 jobs changed (100 ready)."]


def test_action_stops_at_time_limit_and_counts_remaining_jobs(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(actions, "REQUEST_TIME_LIMIT", timedelta(seconds=-1))
    assert run_action(superuser_client, "retry_jobs", *(make_job("failed") for _ in range(3))) == [
        "3 skipped: not processed within the time limit; run the action again."
    ]
    assert not Job.objects.ready().exists()


@pytest.fixture
def lock_job(transactional_db: None) -> Iterator[Callable[[Job], None]]:
    """Return a function that locks a job's row from another connection, like a fenced transaction."""
    with psycopg.connect(**connection.get_connection_params()) as session:

        def lock(job: Job) -> None:
            session.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [job.pk])

        yield lock


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_action_skips_locked_row_after_timeout(
    superuser_client: Client, make_job: MakeJob, lock_job: Callable[[Job], None], run_action: RunAction
) -> None:
    job, other = make_job("running"), make_job("running")
    lock_job(job)
    messages = run_action(superuser_client, "cancel_jobs", job, other)
    assert messages == [
        "1 job changed (1 cancellation requested).",
        "1 skipped: the job's row is locked; try again.",
        "If a job stays locked, it may be stuck in its own transaction. Pause its queue, restart its worker, cancel the"
        " job, and resume the queue. Kill the worker if it does not stop.",
    ]


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
def test_cancelling_one_job_waits_as_long_as_the_operation_does(
    superuser_client, make_job, run_action, monkeypatch
) -> None:
    monkeypatch.setattr(actions, "LOCK_TIMEOUT", timedelta(0))
    job = make_job("running")
    with lock_until_awaited(job.pk):
        assert run_action(superuser_client, "cancel_jobs", job) == [
            "1 job changed (1 cancellation requested)."
        ]


def test_retry_of_limited_and_other_jobs_is_reported_in_one_sentence(
    superuser_client, make_job, run_action
) -> None:
    jobs = make_job("failed", limit_key="api", limit_concurrency=1), make_job("failed")
    assert run_action(superuser_client, "retry_jobs", *jobs) == ["2 jobs changed (1 blocked, 1 ready)."]
    assert sorted(Job.objects.values_list("state", flat=True)) == ["blocked", "ready"]


@pytest.mark.parametrize("atomic", [False, True])
def test_actions_work_with_atomic_requests(
    atomic: bool,
    superuser_client: Client,
    make_job: MakeJob,
    run_action: RunAction,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", atomic)
    old, _live = make_job("failed", unique_key="k"), make_job("ready", unique_key="k")
    fine = make_job("failed")
    assert len(run_action(superuser_client, "retry_jobs", old, fine)) == 2
    assert Job.objects.get(pk=fine.pk).state == "ready"


def test_move_prompts_for_priority_and_applies_it(superuser_client: Client, make_job: MakeJob) -> None:
    job = make_job("ready")
    page = superuser_client.post(JOBS, {"action": "move_jobs", "_selected_action": job.pk})
    assert f'name="_selected_action" value="{job.pk}"' in page.text
    button = f"{JOBS}{job.pk}/move/"
    assert "Choose a new queue or priority for 1 job." in superuser_client.post(button).text
    assert "Enter a whole number" in superuser_client.post(button, {"priority": "high"}).text
    assert superuser_client.post(button, {"priority": "7"}).status_code == 302
    assert Job.objects.get().priority == 7


def test_retrying_done_jobs_requires_confirmation(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    done, failed = make_job("done", generation=3), make_job("failed")
    data = {"action": "retry_jobs", "_selected_action": [done.pk, failed.pk]}
    page = get_page_text(superuser_client.post(JOBS, data))
    assert (
        "Retry 2 jobs?" in page
        and "1 job has already succeeded. Retrying it will repeat its side effects." in page
    )
    button = f"{JOBS}{done.pk}/retry/"
    confirmation = superuser_client.post(button, {"seen_generation": "3"})
    assert "Retry 1 job?" in get_page_text(confirmation)
    assert set(Job.objects.values_list("state", flat=True)) == {"done", "failed"}
    form_data = get_form_data(confirmation)
    assert (form_data["seen_generation"], form_data["post"]) == ("3", "yes")
    assert superuser_client.post(button, form_data).status_code == 302
    assert Job.objects.get(pk=done.pk).state == "ready"


@pytest.mark.slow
@pytest.mark.parametrize("across", ["0", "1"])
def test_confirmations_in_two_tabs_retry_done_jobs_once(
    across: str, superuser_client: Client, make_job: MakeJob
) -> None:
    job, other = make_job("done", generation=3), make_job("done", generation=1)
    data = {"action": "retry_jobs", "_selected_action": [job.pk, other.pk], "select_across": across}
    first, answer = (get_form_data(superuser_client.post(f"{JOBS}?state=done", data)) for _ in range(2))
    superuser_client.post(f"{JOBS}?state=done", first, follow=True)
    assert set(Job.objects.values_list("state", flat=True)) == {"ready"}
    Job.objects.update(state="done", generation=F("generation") + 1, finished_at=Now())
    make_job("done")  # Not part of the confirmed selection.
    again = superuser_client.post(f"{JOBS}?state=done", answer, follow=True)
    assert [str(message) for message in again.context["messages"]] == [
        "2 skipped: the job has been claimed again."
    ]
    assert set(Job.objects.values_list("state", flat=True)) == {"done"}


@pytest.mark.slow
@pytest.mark.parametrize("action", ["cancel_jobs", "run_jobs_now"])
def test_action_on_all_pages_requires_confirmation_showing_job_count(
    action: str, superuser_client: Client, make_job: MakeJob
) -> None:
    jobs = [make_job("running"), make_job("scheduled")]
    confirmation = superuser_client.post(
        JOBS, {"action": action, "select_across": "1", "_selected_action": jobs[0].pk}
    )
    count = "1 job" if action == "run_jobs_now" else "2 jobs"
    assert re.search(rf"{count}\b.*\?", get_page_text(confirmation))
    assert set(Job.objects.values_list("state", flat=True)) == {"running", "scheduled"}
    assert superuser_client.post(JOBS, get_form_data(confirmation)).status_code == 302
    assert LogEntry.objects.exists() and Event.objects.exists()


def test_move_validates_queue_and_warns_if_it_has_no_worker(
    superuser_client: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    jobs = [make_job("ready"), make_job("running")]
    data = {"action": "move_jobs", "_selected_action": [job.pk for job in jobs]}
    assert "Choose a new queue or priority for 1 job." in get_page_text(superuser_client.post(JOBS, data))
    assert "Specify a queue, a priority, or both." in get_page_text(
        superuser_client.post(JOBS, {**data, "queue": "", "priority": ""})
    )
    assert "is not listed under QUEUES in the TASKS setting" in get_page_text(
        superuser_client.post(JOBS, {**data, "queue": "emials"})
    )
    assert run_action(superuser_client, "move_jobs", *jobs, queue="reports", priority="7") == [
        "1 job changed (1 ready).",
        "1 skipped: the job is running.",
        "No worker is serving queue reports. The jobs will wait until a worker is available.",
    ]
    assert Event.objects.get().note == "queue default -> reports, priority 0 -> 7"
    assert LogEntry.objects.get().change_message == "Set “Queue” to reports. Set “Priority” to 7."


@pytest.mark.slow
@pytest.mark.compat
def test_actions_preserve_changelist_filters(
    superuser_client: Client, make_job: MakeJob, insert_jobs: Callable[..., None], run_action: RunAction
) -> None:
    job = make_job("failed")
    filters = "_changelist_filters=state%3Dfailed"
    assert f"{job.pk}/change/?{filters}" in superuser_client.get(f"{JOBS}?state=failed").content.decode()
    page = superuser_client.get(f"{JOBS}{job.pk}/change/?{filters}").content.decode()
    assert f'action="{JOBS}{job.pk}/retry/?{filters}"' in page
    pressed = superuser_client.post(f"{JOBS}{job.pk}/retry/?{filters}")
    assert pressed["Location"] == f"{JOBS}{job.pk}/change/?{filters}"
    deleted = superuser_client.post(f"{JOBS}{job.pk}/delete/?{filters}", {"post": "yes"})
    assert deleted["Location"] == f"{JOBS}?state=failed"
    insert_jobs(60)
    last_page = superuser_client.get(f"{JOBS}?state=failed&p=2").context["cl"]
    data = {"action": "retry_jobs", "_selected_action": [row.pk for row in last_page.result_list]}
    back = superuser_client.post(f"{JOBS}?state=failed&p=2", data, follow=True)
    assert back.redirect_chain == [(f"{JOBS}?state=failed&p=2", 302)]
    assert len(back.context["cl"].result_list) == 50


def test_job_is_not_retried_if_it_was_claimed_again_after_page_loaded(
    superuser_client: Client, make_job: MakeJob
) -> None:
    job = make_job("failed", generation=7)
    page = superuser_client.get(f"{JOBS}{job.pk}/change/").content.decode()
    assert '<input type="hidden" name="seen_generation" value="7">' in page
    Job.objects.update(generation=8)
    response = superuser_client.post(f"{JOBS}{job.pk}/retry/", {"seen_generation": "7"}, follow=True)
    assert [str(message) for message in response.context["messages"]] == [
        "1 skipped: the job has been claimed again."
    ]
    superuser_client.post(f"{JOBS}{job.pk}/retry/", {"seen_generation": "8"})
    assert Job.objects.get().state == "ready"
    assert Event.objects.get().actor == "boss"
