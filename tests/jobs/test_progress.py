"""How far a job is, by its own word: when it is written, by whom, and until when it holds."""

from __future__ import annotations

import math
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from django_pgqueue import consumer
from django_pgqueue.compat import task_backends
from django_pgqueue.jobs import claim, finish
from django_pgqueue.jobs.lease import ClaimedJob
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.jobs.progress import MAX_NOTE_LENGTH, Progress, get_job_progress, validate_progress
from django_pgqueue.operations import transitions
from django_pgqueue.worker.heartbeat import Heartbeat
from testproject.lab.waiting import until
from tests.support.holding import beating, context_of
from tests.support.tools import PATIENCE, claim_one, new_job, new_jobs, reclaimed, row, session

pytestmark = pytest.mark.django_db(transaction=True)


def said(job_id: int) -> Progress | None:
    return get_job_progress(row(job_id))


def beat_once(*holdings: ClaimedJob) -> None:
    """Do what a beat does for progress, on this thread."""
    heart = Heartbeat(using="default", name="test", interval_seconds=1, get_jobs=list, get_worker_row=dict)
    heart._write_progress(list(holdings))


def test_what_a_job_says_is_in_its_result_with_the_next_heartbeat() -> None:
    job_id = new_job()
    context = context_of(claim_one())
    result: Any = task_backends["default"].get_result(str(job_id))
    assert result.progress is None
    with beating(context.claimed_job):
        context.progress(0.4, "rows read")
        until(lambda: result.refresh() or result.progress, "the row has it", within=PATIENCE)
        assert result.progress == (0.4, "rows read") == (result.progress.fraction, result.progress.note)
        context.progress(1)
        until(lambda: said(job_id) == (1.0, ""), "the row has the next", within=PATIENCE)


def test_a_beat_sends_one_statement_for_all_that_is_new_and_none_if_nothing_is() -> None:
    new_jobs(5)
    contexts = [context_of(lease) for lease in claim.claim(worker="A", limit=5)]
    holdings = [context.claimed_job for context in contexts]
    with CaptureQueriesContext(connection) as asked:
        beat_once(*holdings)
    assert len(asked) == 0
    for context in contexts[:4]:
        for step in range(1000):
            context.progress(step / 1000)
    with CaptureQueriesContext(connection) as asked:
        beat_once(*holdings)
    assert len(asked) == 1
    assert [said(context.job_id) for context in contexts] == [(0.999, "")] * 4 + [None]
    with CaptureQueriesContext(connection) as asked:
        beat_once(*holdings)
    assert len(asked) == 0


def test_a_locked_row_waits_for_the_next_beat_and_holds_up_no_other() -> None:
    new_jobs(2)
    locked, free = (context_of(lease) for lease in claim.claim(worker="A", limit=2))
    locked.progress(0.1)
    free.progress(0.2)
    with session() as other:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [locked.job_id])
        beat_once(locked.claimed_job, free.claimed_job)
        assert (said(locked.job_id), said(free.job_id)) == (None, (0.2, ""))
    beat_once(locked.claimed_job, free.claimed_job)
    assert said(locked.job_id) == (0.1, "")


@pytest.mark.parametrize("fraction", [-0.01, 1.01, 40, math.nan, math.inf, Decimal("nan"), "1", None])
def test_what_is_no_share_of_a_whole_is_refused_with_the_cure(fraction: Any) -> None:
    with pytest.raises(
        ValueError, match=r"must be from 0 to 1, got .*\. Divide the completed work by the total"
    ):
        validate_progress(fraction)


def test_a_sum_of_shares_that_ends_beyond_the_whole_is_the_whole() -> None:
    assert validate_progress(1.0000000000000002).fraction == 1.0
    assert validate_progress(-1e-17).fraction == 0.0


@pytest.mark.parametrize("note", ["x" * 1_000_000, "a\x00b", "half \ud800 a pair", "50 % „gelesen“"])
def test_no_note_fails_a_job(note: str) -> None:
    job_id = new_job()
    context = context_of(claim_one())
    context.progress(0.5, note)
    beat_once(context.claimed_job)
    kept = said(job_id)
    assert kept is not None and 0 < len(kept.note) <= MAX_NOTE_LENGTH
    assert kept.note[:1] == note[:1]


def test_a_job_that_has_moved_on_is_left_alone() -> None:
    job_id = new_job()
    stale = context_of(claim_one("A"))
    newer = context_of(reclaimed(stale.claimed_job.lease))
    newer.progress(0.2)
    beat_once(newer.claimed_job)
    stale.progress(0.9)
    beat_once(stale.claimed_job)
    assert said(job_id) == (0.2, "")


def test_a_new_attempt_starts_anew_and_until_then_the_last_word_is_kept() -> None:
    job_id = new_job()
    context = context_of(claim_one())
    context.progress(0.7, "of the upload")
    ending = AttemptOutcome.failed(
        context.claimed_job.lease, finish.OUTCOME_NOT_SAVED_ERROR, timedelta(0)
    )._replace(progress=context.claimed_job.unsaved_progress)
    finish.save_outcomes([ending], using="default", wait=True)
    assert (row(job_id).state, said(job_id)) == ("ready", (0.7, "of the upload"))
    lease = claim_one()
    assert said(job_id) is None
    consumer.complete(lease)
    assert said(job_id) is None


def test_an_operators_retry_clears_it() -> None:
    job_id = new_job()
    context = context_of(claim_one())
    context.progress(0.7)
    with context.complete():
        pass
    assert said(job_id) == (0.7, "")
    transitions.retry(job_id)
    assert row(job_id).progress is None


def test_a_database_that_refuses_it_fails_no_job() -> None:
    refused, other = new_jobs(2)
    contexts = [context_of(lease) for lease in claim.claim(worker="A", limit=2)]
    with connection.cursor() as cursor:
        cursor.execute(
            f"ALTER TABLE django_pgqueue_job ADD CONSTRAINT odd CHECK (id <> {refused} OR progress IS NULL)"
        )
    try:
        for context in contexts:
            context.progress(0.5)
        beat_once(*[context.claimed_job for context in contexts])
        assert (said(refused), said(other)) == (None, (0.5, ""))
        ending = AttemptOutcome.done(contexts[0].claimed_job.lease)._replace(progress=Progress(1.0))
        finish.save_outcomes_individually([ending], using="default")
        assert (row(refused).state, said(refused)) == ("done", None)
    finally:
        with connection.cursor() as cursor:
            cursor.execute("ALTER TABLE django_pgqueue_job DROP CONSTRAINT odd")


@pytest.mark.parametrize(
    "column", [{"fraction": 0.4}, [1], "x", {"generation": 0, "fraction": "a", "note": ""}]
)
def test_what_plain_sql_has_written_there_is_no_progress(column: Any) -> None:
    assert get_job_progress(row(new_job(progress=column))) is None
