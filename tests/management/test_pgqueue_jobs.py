"""`pgqueue jobs`: what it lists, what it changes, and what it refuses to guess."""

from __future__ import annotations

import json
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError
from django.utils import timezone

from django_pgqueue import consumer
from django_pgqueue.models import Effect, Event, Failure, Job, Rejection
from tests.support.tools import claim_one, new_job, reclaimed, row

pytestmark = pytest.mark.django_db(transaction=True)


def run(*words: str) -> str:
    out = StringIO()
    call_command("pgqueue", "jobs", *words, stdout=out)
    return out.getvalue()


def failing(code: int, *words: str) -> str:
    with pytest.raises(CommandError) as caught:
        run(*words)
    assert caught.value.returncode == code
    return str(caught.value)


def failed(**columns: Any) -> int:
    return new_job(state="failed", finished_at=timezone.now(), **columns)


def test_list_is_a_table_that_a_person_can_read_without_arguments() -> None:
    first = new_job(queue="emails", payload={"args": ["secret"], "kwargs": {}})
    second = new_job(task="evil\ntask")
    lines = run("list").splitlines()
    assert lines[0].split() == ["ID", "STATE", "TRIES", "ENQUEUED", "DUE", "QUEUE", "TASK"]
    assert [line.split()[0] for line in lines[1:]] == [str(second), str(first)]
    assert lines[1].endswith(r"evil\ntask")
    assert "secret" not in "".join(lines) + run("list", "--json")
    assert "secret" in run("list", "--payload")
    (found,) = json.loads(run("list", "--json", "--payload", "--limit", "1", str(first)))
    assert found["payload"]["args"] == ["secret"]


def test_list_tells_when_a_job_is_due_and_that_a_running_one_is_to_be_cancelled() -> None:
    new_job(state="scheduled", run_after=timezone.now() + timedelta(days=400))
    new_job()
    run("cancel", str(claim_one().job_id))
    running, later = run("list").splitlines()[1:]
    assert "running, to be cancelled" in running
    assert str((timezone.localtime() + timedelta(days=400)).year) in later


def test_filters_are_all_of_them_together() -> None:
    wanted = new_job(queue="emails", task="shop.tasks.send", enqueued_at=timezone.now() - timedelta(hours=3))
    new_job(queue="emails", task="shop.tasks.send")
    new_job(queue="other", task="shop.tasks.send", enqueued_at=timezone.now() - timedelta(hours=3))
    new_job(queue="emails", task="shop.tasks.resend", enqueued_at=timezone.now() - timedelta(hours=3))
    words = ("--state", "ready,scheduled", "--queue-name", "emails,b", "--task", "send", "--older-than", "2h")
    assert [job["id"] for job in json.loads(run("list", "--json", *words))] == [wanted]


def test_jobs_are_changed_by_id_in_the_name_of_whoever_says_so() -> None:
    job_id = failed()
    assert run("retry", str(job_id), "--by", "anna") == "1 job changed (1 ready)\n"
    assert Event.objects.get().actor == "anna"
    run("cancel", "--force", str(job_id))
    assert Event.objects.latest("pk").actor != ""


def test_what_was_left_as_it_was_is_told_and_is_exit_code_1() -> None:
    ready, other = new_job(), failed()
    out = StringIO()
    with pytest.raises(CommandError, match="some jobs were left as they were") as caught:
        call_command("pgqueue", "jobs", "retry", str(ready), str(other), "987654321", stdout=out)
    assert caught.value.returncode == 1
    assert out.getvalue().splitlines() == [
        "1 job changed (1 ready); 1 refused: is ready",
        "1 of the ids given: no such job, or another filter leaves it out",
    ]


def test_a_retry_by_filter_is_of_failed_jobs_unless_another_state_is_named() -> None:
    """Nobody who says `retry --queue-name emails` wants to send again what was sent."""
    done = new_job(state="done", finished_at=timezone.now())
    broken = failed()
    assert run("retry", "--queue-name", "default") == "1 job changed (1 ready)\n"
    assert (row(done).state, row(broken).state) == ("done", "ready")
    assert run("retry", "--state", "done") == "1 job changed (1 ready)\n"


def test_nothing_is_changed_without_a_word_of_which_jobs() -> None:
    new_job()
    assert "Give ids or filters" in failing(2, "cancel")
    assert "Give ids or filters" in failing(2, "cancel", "--limit", "1")
    assert run("cancel", "--all") == "1 job changed (1 cancelled)\n"


def test_a_dry_run_lists_and_changes_nothing() -> None:
    job_id = new_job()
    new_job()
    said = run("cancel", "--all", "--dry-run", "--limit", "1").splitlines()
    assert said[0] == "cancel would be for 1 job:"
    assert [line.split()[0] for line in said[1:]] == ["ID", str(job_id)]
    assert Job.objects.ready().count() == 2


def test_jobs_are_rescheduled_run_now_and_revoked() -> None:
    job_id = new_job(max_attempts=2)
    run("reschedule", "--run-after", "2h", str(job_id))
    assert row(job_id).run_after > timezone.now() + timedelta(minutes=110)
    run("reschedule", "--run-after", "2200-01-31T08:00", "--queue-name", "default")
    assert row(job_id).run_after.year == 2200
    run("run-now", "--all")
    claim_one()
    run("revoke-lease", str(job_id))
    assert (row(job_id).state, row(job_id).attempts) == ("ready", 1)


def test_waiting_jobs_go_to_another_queue_and_priority_and_an_unserved_one_is_pointed_out() -> None:
    job_id = new_job(queue="slow")
    said = run("move", "--queue-name", "slow", "--to-queue", "receipts", "--to-priority", "-5")
    assert said.splitlines() == [
        "1 job changed (1 ready)",
        "No worker serves queue receipts now: they wait for one",
    ]
    assert (row(job_id).queue, row(job_id).priority) == ("receipts", -5)
    assert run("move", str(job_id), "--to-priority", "5") == "1 job changed (1 ready)\n"


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["list", "x"], "a job's id is a whole number, not 'x'"),
        (["list", "--state", "broken"], "--state must be one of scheduled, blocked, ready"),
        (["list", "--older-than", "soon"], "--older-than must be a time like 90s, 15m, 2h or 3d, not 'soon'"),
        (["move", "--all"], "move needs --to-queue QUEUE, --to-priority N or both"),
        (["move", "--all", "--to-priority", "101"], "--to-priority must be between -100 and 100"),
        (["move", "--all", "--to-queue", "mail*"], "no wildcards"),
        (["list", "--limit", "0"], "--limit must be between 1"),
        # What a script writes whose variable is empty: it must not mean every task.
        (
            ["cancel", "--queue-name", "default", "--task", ""],
            "--task must be a task's path, or the end of it",
        ),
        (
            ["cancel", "--queue-name", "default", "--state", ""],
            "--state must be one of scheduled, blocked, ready",
        ),
        (["cancel", "--queue-name", "default", "--older-than", ""], "--older-than must be a time like"),
        (
            ["reschedule", "--all", "--run-after", "2030-02-31T08:00"],
            "--run-after must be a time that exists",
        ),
    ],
)
def test_nonsense_is_named(words: list[str], said: str) -> None:
    assert said in failing(2, *words)


def test_django_s_own_options_may_stand_anywhere() -> None:
    assert run("list", "--no-color", "--settings", "testproject.settings")


def test_jobs_are_found_by_their_unique_key() -> None:
    wanted = [new_job(unique_key="order-42"), new_job(unique_key="order-42", task="shop.tasks.other")]
    new_job(unique_key="order-421"), new_job()
    assert {job["id"] for job in json.loads(run("list", "--json", "--unique-key", "order-42"))} == {*wanted}
    assert "shop.tasks.other" in run("list", "--unique-key", "order-42", "--task", "other")
    assert "--unique-key" in failing(2, "list", "--unique-key", "")


def test_one_customers_jobs_are_found_by_a_header_whether_it_is_a_number_or_a_text() -> None:
    number, text = new_job(headers={"tenant": 42, "region": "eu"}), new_job(headers={"tenant": "42"})
    new_job(headers={"tenant": 420}), new_job(headers={"other": 42}), new_job()
    listed = json.loads(run("list", "--header", "tenant=42", "--json"))
    assert [job["id"] for job in listed] == [text, number]
    assert "headers" not in listed[0]
    both = json.loads(run("list", "--header", "tenant=42", "--header", "region=eu", "--json", "--payload"))
    assert [job["headers"] for job in both] == [{"tenant": 42, "region": "eu"}]
    for wrong in ("tenant", "=42", ""):
        assert "--header must be NAME=VALUE, such as tenant=42" in failing(2, "cancel", "--header", wrong)


@pytest.mark.parametrize("name", ["NaN", "-Infinity", "1e999"])
def test_a_header_that_only_python_takes_for_a_number_is_a_text(name: str) -> None:
    job_id = new_job(headers={"tenant": name})
    assert [job["id"] for job in json.loads(run("list", "--header", f"tenant={name}", "--json"))] == [job_id]


@pytest.mark.parametrize("option", ["--header", "--task", "--queue-name", "--unique-key"])
def test_a_text_that_no_job_can_have_is_wrong_usage(option: str) -> None:
    """Bytes that are no UTF-8 come from the command line like this."""
    assert f"{option} must be" in failing(2, "list", option, "a=\udcff")


def test_a_customers_jobs_are_deleted_with_all_that_is_kept_of_them_but_no_running_one() -> None:
    theirs = {"headers": {"tenant": 42}}
    ended, waiting, other = failed(**theirs), new_job(**theirs), failed(headers={"tenant": 43})
    running = new_job(priority=5, **theirs)
    assert claim_one(limit=1).job_id == running
    for job_id in (ended, other):
        Failure.objects.create(job_id=job_id, generation=1, kind="error", message="Ann's address is wrong")
        Effect.objects.create(job_id=job_id, key="sent", generation=1, result="to Ann")
        Event.objects.create(job_id=job_id, generation=1, kind="retried")
        Rejection.objects.create(job_id=job_id, generation=1, action="complete", verdict="superseded")
    assert "delete would be for 3 jobs" in run("delete", "--header", "tenant=42", "--dry-run")
    assert Job.objects.count() == 4
    assert "or --all for every job" in failing(2, "delete")

    assert "left as they were" in failing(1, "delete", "--header", "tenant=42")
    assert set(Job.objects.values_list("pk", flat=True)) == {running, other}
    for records in (Failure, Effect, Event, Rejection):
        assert [record.job_id for record in records.objects.all()] == [other]
    assert waiting != ended
    Job.objects.filter(pk=running).update(state="cancelled", lease_until=None)
    assert run("delete", "--header", "tenant=42") == "1 job changed (1 deleted)\n"


def test_explain_says_first_why_a_job_ran_twice_and_then_what_happened() -> None:
    job_id = new_job(task="evil\ntask")
    late = claim_one("box-1")
    consumer.complete(reclaimed(late, "box-2"))
    consumer.complete(late)
    title, why, how, _, *timeline = run("explain", str(job_id)).splitlines()
    assert title == rf"Job {job_id}: evil\ntask, done"
    assert why.startswith("Ran twice: the lease of generation 1 expired at ")
    assert how.startswith("Done at ")
    assert any(line.endswith("Claimed as generation 2  box-2") for line in timeline)
    found = json.loads(run("explain", str(job_id), "--json"))
    assert [attempt["outcome"] for attempt in found["attempts"]] == ["lost", "done"]
    assert found["summary"] == [why, how]
    assert len(found["timeline"]) == 6


def test_explain_shows_tracebacks_to_who_asks_for_more() -> None:
    job_id = new_job()
    try:
        raise ValueError("no such order")
    except ValueError as error:
        consumer.fail(claim_one(), error)
    assert "ValueError: no such order" in run("explain", str(job_id))
    assert "Traceback" not in run("explain", str(job_id))
    assert "Traceback" in run("explain", str(job_id), "-v", "2")


def test_explain_says_what_is_wrong_with_an_id() -> None:
    assert "there is no job 987: it was pruned or deleted" in failing(1, "explain", "987")
    for wrong in ("abc", str(2**63)):
        assert f"a job's id is a whole number, not '{wrong}'" in failing(2, "explain", wrong)
