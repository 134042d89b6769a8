"""Retry, cancel and run now: through the transitions, one job at a time, with honest answers."""

import re
import time
from collections.abc import Callable, Iterator
from datetime import timedelta

import psycopg
import pytest
from django.contrib.admin.models import LogEntry
from django.db import connection
from django.db.models import F
from django.db.models.functions import Now
from django.test import Client

from django_pgqueue.admin import actions
from django_pgqueue.models import Event, Job
from django_pgqueue.operations import transitions
from tests.admin.reading import inputs_of, text_of

JOBS = "/admin/django_pgqueue/job/"
MakeJob = Callable[..., Job]
RunAction = Callable[..., list[str]]


@pytest.fixture
def one_of_each(make_job: MakeJob) -> dict[str, Job]:
    """Return one job of each state."""
    states = ("scheduled", "ready", "running", "done", "failed", "cancelled")
    return {state: make_job(state, generation=3, attempts=2) for state in states}


def states(jobs: dict[str, Job]) -> dict[str, str]:
    """Return the present state of each job by its old one."""
    now = dict(Job.objects.values_list("pk", "state"))
    return {old: now[job.pk] for old, job in jobs.items()}


def test_retry_changes_only_ended_jobs_and_says_why_it_refused_others(
    boss: Client, one_of_each: dict[str, Job], run_action: RunAction
) -> None:
    """Report 157."""
    shown = run_action(boss, "retry_jobs", *one_of_each.values(), post="yes")
    assert shown == [
        "Retry: 3 jobs changed: ready.",
        "Retry: 1 job was not changed: the job is ready.",
        "Retry: 1 job was not changed: the job is running.",
        "Retry: 1 job was not changed: the job is scheduled.",
    ]
    assert states(one_of_each) == {
        "scheduled": "scheduled",
        "ready": "ready",
        "running": "running",
        "done": "ready",
        "failed": "ready",
        "cancelled": "ready",
    }
    retried = Job.objects.get(pk=one_of_each["failed"].pk)
    assert (retried.attempts, retried.generation) == (0, 3)
    running = Job.objects.get(pk=one_of_each["running"].pk)
    assert (running.generation, running.lease_until) == (3, one_of_each["running"].lease_until)


def test_cancel_gives_three_honest_answers(
    boss: Client, one_of_each: dict[str, Job], run_action: RunAction
) -> None:
    """Reports 145 and 146."""
    shown = run_action(boss, "cancel_jobs", *one_of_each.values())
    assert shown == [
        "Cancel: 1 job changed: cancellation requested.",
        "Cancel: 2 jobs changed: cancelled.",
        "Cancel: 1 job was not changed: the job has already ended as cancelled.",
        "Cancel: 1 job was not changed: the job has already ended as done.",
        "Cancel: 1 job was not changed: the job has already ended as failed.",
    ]
    assert states(one_of_each)["running"] == "running"
    assert Job.objects.get(pk=one_of_each["running"].pk).cancel_requested_at is not None


def test_run_now_is_for_scheduled_jobs(
    boss: Client, one_of_each: dict[str, Job], run_action: RunAction
) -> None:
    """Report 115."""
    shown = run_action(boss, "run_jobs_now", *one_of_each.values())
    assert shown[0] == "Run now: 1 job changed: ready."
    assert len(shown) == 6
    changed = {old for old, new in states(one_of_each).items() if old != new}
    assert changed == {"scheduled"}


@pytest.mark.parametrize(
    ("verb", "state", "after"),
    [("retry", "failed", "ready"), ("cancel", "ready", "cancelled"), ("run_now", "scheduled", "ready")],
)
def test_the_buttons_on_the_page_do_the_same(
    verb: str, state: str, after: str, boss: Client, make_job: MakeJob
) -> None:
    job = make_job(state)
    page = boss.get(f"{JOBS}{job.pk}/change/").content.decode()
    assert f'action="{JOBS}{job.pk}/{verb}/"' in page
    response = boss.post(f"{JOBS}{job.pk}/{verb}/", follow=True)
    assert response.redirect_chain == [(f"{JOBS}{job.pk}/change/", 302)]
    assert len(list(response.context["messages"])) == 1
    assert Job.objects.get().state == after


def test_the_page_offers_only_what_fits_the_state(boss: Client, one_of_each: dict[str, Job]) -> None:
    offered = {
        state: {verb["name"] for verb in boss.get(f"{JOBS}{job.pk}/change/").context["job_actions"]}
        for state, job in one_of_each.items()
    }
    assert offered == {
        "scheduled": {"run_now", "reschedule", "move", "cancel"},
        "ready": {"reschedule", "move", "cancel"},
        "running": {"revoke_lease", "cancel"},
        "done": {"retry"},
        "failed": {"retry"},
        "cancelled": {"retry"},
    }


def test_a_button_for_a_job_that_is_gone_says_so(boss: Client, db: None) -> None:
    response = boss.post(f"{JOBS}77/retry/", follow=True)
    assert "Retry: the selected jobs no longer exist." in map(str, response.context["messages"])


def test_a_unique_key_taken_meanwhile_refuses_a_retry(
    boss: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    old, _live = make_job("failed", unique_key="k"), make_job("ready", unique_key="k")
    assert run_action(boss, "retry_jobs", old) == [
        "Retry: 1 job was not changed: another unfinished job has the same unique key."
    ]


def test_a_ticked_job_that_left_the_filter_meanwhile_is_answered_for(
    boss: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    """Report 157."""
    job = make_job("running")
    assert run_action(boss, "retry_jobs", job, query="?state=failed") == [
        "Retry: 1 job was not changed: the job is running."
    ]


def test_who_did_it_is_in_the_jobs_history(boss: Client, make_job: MakeJob, run_action: RunAction) -> None:
    jobs = [make_job("failed"), make_job("running")]
    run_action(boss, "retry_jobs", *jobs)
    assert [(entry.object_id, entry.change_message) for entry in LogEntry.objects.all()] == [
        (str(jobs[0].pk), "Retry")
    ]


@pytest.mark.parametrize("number", [1_500, pytest.param(5_000, marks=pytest.mark.nightly)])
@pytest.mark.django_db(transaction=True)
def test_retry_of_thousands_selected_across_pages(
    number: int, boss: Client, many_jobs: Callable[..., None], make_job: MakeJob, run_action: RunAction
) -> None:
    """More than the thousand fields that a form may have. One request does them all, or says how many are left.

    Report 109.
    """
    many_jobs(number)
    running = make_job("running")
    left = number
    while left:
        ticked = Job.objects.filter(state="failed").order_by("-pk")[:50]
        shown = run_action(boss, "retry_jobs", *ticked, across=True, query="?state=failed", post="yes")
        not_reached = Job.objects.filter(state="failed").count()
        assert not_reached < left
        assert shown[0] == f"Retry: {left - not_reached} jobs changed: ready."
        assert len(shown) == (2 if not_reached else 1)
        left = not_reached
    assert (
        Job.objects.filter(state="ready").count()
        == Event.objects.count()
        == LogEntry.objects.count()
        == number
    )
    assert Job.objects.get(pk=running.pk).state == "running"


def test_select_across_acts_on_no_more_than_the_list_says(
    boss: Client, many_jobs: Callable[..., None], run_action: RunAction, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("django_pgqueue.admin.changelist.MAX_LISTED_ROWS", 70)
    monkeypatch.setattr("django_pgqueue.admin.actions.MAX_LISTED_ROWS", 70)
    many_jobs(100)
    assert "Select all 70 jobs" in boss.get(f"{JOBS}?state=failed").content.decode()
    ticked = Job.objects.order_by("-pk")[:1]
    data = {"action": "retry_jobs", "select_across": "1", "_selected_action": ticked[0].pk}
    assert "Retry 70 jobs?" in boss.post(f"{JOBS}?state=failed", data).content.decode()
    assert run_action(boss, "retry_jobs", *ticked, across=True, query="?state=failed", post="yes") == [
        "Retry: 70 jobs changed: ready."
    ]
    assert Job.objects.filter(state="failed").count() == 30


def test_an_action_stops_in_time_and_says_how_many_it_did_not_reach(make_job: MakeJob) -> None:
    """Report 109."""
    jobs = [make_job("failed").pk for _ in range(3)]
    replies, not_reached = actions.apply_operation(
        transitions.RETRY_OPERATION, jobs, time_limit=timedelta(seconds=-1)
    )
    assert (replies, not_reached) == ({}, 3)


@pytest.fixture
def locked(transactional_db: None) -> Iterator[Callable[[Job], None]]:
    """Return a function that locks a job's row from another session, as a fence does."""
    with psycopg.connect(**connection.get_connection_params()) as session:

        def lock(job: Job) -> None:
            session.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [job.pk])

        yield lock


@pytest.mark.django_db(transaction=True)
def test_a_row_that_a_running_job_holds_is_not_waited_for_long(
    boss: Client, make_job: MakeJob, locked: Callable[[Job], None], run_action: RunAction
) -> None:
    job, other = make_job("running"), make_job("running")
    locked(job)
    started = time.monotonic()
    shown = run_action(boss, "cancel_jobs", job, other)
    assert time.monotonic() - started < 5
    assert shown == [
        "Cancel: 1 job changed: cancellation requested.",
        "Cancel: 1 job was not changed: the job's row is in use; try again.",
    ]


@pytest.mark.parametrize("atomic", [False, True])
def test_actions_work_inside_a_requests_transaction(
    atomic: bool, boss: Client, make_job: MakeJob, run_action: RunAction, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", atomic)
    old, _live = make_job("failed", unique_key="k"), make_job("ready", unique_key="k")
    fine = make_job("failed")
    assert len(run_action(boss, "retry_jobs", old, fine)) == 2
    assert Job.objects.get(pk=fine.pk).state == "ready"


def test_a_reschedule_asks_for_the_time_and_then_does_it(
    boss: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    jobs = [make_job("ready"), make_job("scheduled"), make_job("running")]
    data = {"action": "reschedule_jobs", "_selected_action": [job.pk for job in jobs]}
    page = boss.post(JOBS, data).content.decode()
    assert "When should 3 jobs run?" in page
    assert f'name="_selected_action" value="{jobs[0].pk}"' in page
    assert "Enter a valid date/time" in boss.post(JOBS, {**data, "run_after": "soon"}).content.decode()
    assert run_action(boss, "reschedule_jobs", *jobs, run_after="2200-01-01T08:00") == [
        "Reschedule: 2 jobs changed: scheduled.",
        "Reschedule: 1 job was not changed: the job is running.",
    ]
    assert Job.objects.get(pk=jobs[0].pk).run_after.year == 2200
    button = f"{JOBS}{jobs[0].pk}/reschedule/"
    assert "When should 1 job run?" in boss.post(button).content.decode()
    assert boss.post(button, {"run_after": "2300-01-01T08:00"}).status_code == 302
    assert Job.objects.get(pk=jobs[0].pk).run_after.year == 2300


def test_jobs_that_are_done_are_run_again_only_after_a_question(
    boss: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    done, failed = make_job("done", generation=3), make_job("failed")
    data = {"action": "retry_jobs", "_selected_action": [done.pk, failed.pk]}
    page = text_of(boss.post(JOBS, data))
    assert (
        "Retry 2 jobs?" in page
        and "1 job has already succeeded. Retrying it will repeat its side effects." in page
    )
    button = f"{JOBS}{done.pk}/retry/"
    asked = boss.post(button, {"seen_generation": "3"})
    assert "Retry 1 job?" in text_of(asked)
    assert set(Job.objects.values_list("state", flat=True)) == {"done", "failed"}
    sent = inputs_of(asked)
    assert (sent["seen_generation"], sent["post"]) == ("3", "yes")
    assert boss.post(button, sent).status_code == 302
    assert Job.objects.get(pk=done.pk).state == "ready"


@pytest.mark.parametrize("across", ["0", "1"])
def test_an_answer_that_is_sent_twice_retries_done_jobs_once(
    across: str, boss: Client, make_job: MakeJob
) -> None:
    job, other = make_job("done", generation=3), make_job("done", generation=1)
    data = {"action": "retry_jobs", "_selected_action": [job.pk, other.pk], "select_across": across}
    answer = inputs_of(boss.post(f"{JOBS}?state=done", data))
    boss.post(f"{JOBS}?state=done", answer, follow=True)
    assert set(Job.objects.values_list("state", flat=True)) == {"ready"}
    Job.objects.update(state="done", generation=F("generation") + 1, finished_at=Now())
    make_job("done")  # which nobody was asked about
    again = boss.post(f"{JOBS}?state=done", answer, follow=True)
    assert [str(message) for message in again.context["messages"]] == [
        "Retry: 2 jobs were not changed: the job has been claimed again."
    ]
    assert set(Job.objects.values_list("state", flat=True)) == {"done"}


@pytest.mark.parametrize("action", ["cancel_jobs", "run_jobs_now", "revoke_leases"])
def test_what_is_for_a_whole_list_is_asked_about_with_its_count(
    action: str, boss: Client, make_job: MakeJob
) -> None:
    jobs = [make_job("running"), make_job("scheduled")]
    asked = boss.post(JOBS, {"action": action, "select_across": "1", "_selected_action": jobs[0].pk})
    assert re.search(r"2 jobs\b.*\?", text_of(asked))
    assert set(Job.objects.values_list("state", flat=True)) == {"running", "scheduled"}
    assert boss.post(JOBS, inputs_of(asked)).status_code == 302
    assert LogEntry.objects.exists() and Event.objects.exists()


def test_a_move_asks_where_to_and_says_if_no_worker_serves_the_queue(
    boss: Client, make_job: MakeJob, run_action: RunAction
) -> None:
    jobs = [make_job("ready"), make_job("running")]
    data = {"action": "move_jobs", "_selected_action": [job.pk for job in jobs]}
    assert "Choose a new queue or priority for 2 jobs." in text_of(boss.post(JOBS, data))
    assert "Specify a queue, a priority, or both." in text_of(boss.post(JOBS, {**data, "queue": "", "priority": ""}))
    assert "is not listed under QUEUES in the TASKS setting" in text_of(boss.post(JOBS, {**data, "queue": "emials"}))
    assert run_action(boss, "move_jobs", *jobs, queue="reports", priority="7") == [
        "Move: 1 job changed: ready.",
        "Move: 1 job was not changed: the job is running.",
        "No worker is serving queue reports. The jobs will wait until a worker is available.",
    ]
    assert Event.objects.get().note == "queue default -> reports, priority 0 -> 7"
    assert LogEntry.objects.get().change_message == "Move"


def test_whatever_is_done_to_a_job_leads_back_to_the_same_filtered_list(
    boss: Client, make_job: MakeJob, many_jobs: Callable[..., None], run_action: RunAction
) -> None:
    job = make_job("failed")
    filters = "_changelist_filters=state%3Dfailed"
    assert f"{job.pk}/change/?{filters}" in boss.get(f"{JOBS}?state=failed").content.decode()
    page = boss.get(f"{JOBS}{job.pk}/change/?{filters}").content.decode()
    assert f'action="{JOBS}{job.pk}/retry/?{filters}"' in page
    pressed = boss.post(f"{JOBS}{job.pk}/retry/?{filters}")
    assert pressed["Location"] == f"{JOBS}{job.pk}/change/?{filters}"
    deleted = boss.post(f"{JOBS}{job.pk}/delete/?{filters}", {"post": "yes"})
    assert deleted["Location"] == f"{JOBS}?state=failed"
    many_jobs(60)
    last_page = boss.get(f"{JOBS}?state=failed&p=2").context["cl"]
    data = {"action": "retry_jobs", "_selected_action": [row.pk for row in last_page.result_list]}
    back = boss.post(f"{JOBS}?state=failed&p=2", data, follow=True)
    assert back.redirect_chain == [(f"{JOBS}?state=failed&p=2", 302)]
    assert len(back.context["cl"].result_list) == 50


def test_lease_is_revoked_only_in_the_generation_that_the_page_showed(
    boss: Client, make_job: MakeJob
) -> None:
    job = make_job("running", generation=7)
    page = boss.get(f"{JOBS}{job.pk}/change/").content.decode()
    assert '<input type="hidden" name="seen_generation" value="7">' in page
    Job.objects.update(generation=8)
    response = boss.post(f"{JOBS}{job.pk}/revoke_lease/", {"seen_generation": "7"}, follow=True)
    assert [str(message) for message in response.context["messages"]] == [
        "Revoke lease: 1 job was not changed: the job has been claimed again."
    ]
    boss.post(f"{JOBS}{job.pk}/revoke_lease/", {"seen_generation": "8"})
    assert Job.objects.get().state == "ready"
    assert Event.objects.get().actor == "boss"
