"""Tests for collecting, flushing and pruning job statistics."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import pytest
from django.db import OperationalError, connection
from django.db.models import Sum
from django.db.models.functions import Now

from django_pgqueue.constants import State, Verdict
from django_pgqueue.db.connections import atomic_with_short_lock_timeout
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.jobs.outcomes import AttemptOutcome, OutcomeSaveResult
from django_pgqueue.models import JobStats
from django_pgqueue.monitoring import stats
from django_pgqueue.monitoring.stats import (
    BUCKET_COUNT,
    MAX_COUNTER_KEYS,
    OVERFLOW_KEY,
    StatsCollector,
    StatsFlusher,
    StatsPruner,
)
from django_pgqueue.tracebacks import FormattedException
from tests.support.jobs import claim_one, new_job
from tests.support.task_stats import get_histogram_bucket_index
from tests.worker.factories import make_lease_for_queue

ERROR = FormattedException(exception_class="builtins.ValueError", message="", traceback="")


def make_flusher(collector: StatsCollector) -> StatsFlusher:
    return StatsFlusher(stats=collector, using="default")


def totals(**filters: Any) -> dict[str, int]:
    names = ("claimed", "done", "failed", "retried", "released", "rejected")
    return JobStats.objects.filter(**filters).aggregate(**{name: Sum(name) for name in names})


def accepted(outcome: AttemptOutcome, state: State) -> OutcomeSaveResult:
    return OutcomeSaveResult(outcome=outcome, verdict=Verdict.ACCEPTED, state=str(state))


def test_outcomes_are_counted_by_resulting_job_state() -> None:
    collector, lease = StatsCollector(), make_lease_for_queue("emails")
    soon = timedelta(seconds=1)
    collector.record_outcomes(
        [
            accepted(AttemptOutcome.done(lease, seconds=0.2), State.DONE),
            accepted(AttemptOutcome.failed(lease, ERROR, None), State.FAILED),
            accepted(AttemptOutcome.failed(lease, ERROR, soon), State.SCHEDULED),
            accepted(AttemptOutcome.failed(lease, ERROR, soon), State.FAILED),  # no attempt was left
            accepted(AttemptOutcome.released(lease), State.READY),
            accepted(AttemptOutcome.snoozed(lease, soon), State.SCHEDULED),
            accepted(AttemptOutcome.snoozed(lease, soon), State.CANCELLED),
            OutcomeSaveResult(outcome=AttemptOutcome.done(lease), verdict=Verdict.SUPERSEDED),
        ]
    )
    collector.record_rejection(lease)
    (count,) = collector.copy_counters().values()
    assert (count.done, count.failed, count.retried, count.released, count.cancelled) == (1, 2, 1, 2, 1)
    assert count.rejected == 2
    assert count.run_histogram[get_histogram_bucket_index(0.2)] == 1


def test_unknown_wait_time_is_excluded_from_histogram() -> None:
    collector = StatsCollector()
    collector.record_claims(
        [
            make_lease_for_queue("q")._replace(waited=2.0),
            make_lease_for_queue("q")._replace(waited=None),
            make_lease_for_queue("q")._replace(waited=-0.1),
        ]
    )
    (count,) = collector.copy_counters().values()
    assert (count.claimed, sum(count.wait_histogram), count.wait_seconds) == (3, 2, 2.0)


def test_queues_beyond_the_tracking_limit_share_one_counter() -> None:
    collector = StatsCollector()
    collector.record_claims(
        [
            make_lease_for_queue("q")._replace(queue=f"tenant-{number}")
            for number in range(MAX_COUNTER_KEYS + 5)
        ]
    )
    counts = collector.copy_counters()
    assert len(counts) == MAX_COUNTER_KEYS + 1
    assert counts[OVERFLOW_KEY].claimed == 5


@pytest.mark.django_db
def test_stats_from_several_workers_are_summed() -> None:
    one, other = StatsCollector(), StatsCollector()
    jobs: list[Lease] = [
        make_lease_for_queue("q")._replace(waited=0.2),
        make_lease_for_queue("q")._replace(waited=700.0),
    ]
    one.record_claims(jobs)
    other.record_claims(jobs)
    flushes = make_flusher(one), make_flusher(other)
    for flush in flushes:
        flush.run_once()
        flush.run_once()  # nothing new
    one.record_claims(jobs)
    flushes[0].run_once()
    rows = list(JobStats.objects.all())
    assert sum(row.claimed for row in rows) == 6
    assert sum(row.wait_histogram[get_histogram_bucket_index(0.2)] for row in rows) == 3
    assert {len(row.wait_histogram) for row in rows} == {BUCKET_COUNT}


@pytest.mark.django_db
def test_flush_is_repeated_after_a_connection_error(monkeypatch: pytest.MonkeyPatch) -> None:
    collector = StatsCollector()
    collector.record_claims([make_lease_for_queue("q")])
    flush = make_flusher(collector)

    @contextmanager
    def disconnect_before_commit(alias: str) -> Iterator[None]:
        with atomic_with_short_lock_timeout(alias):
            yield
            raise OperationalError("server closed the connection unexpectedly")

    with monkeypatch.context() as patch, pytest.raises(OperationalError):
        patch.setattr(stats, "atomic_with_short_lock_timeout", disconnect_before_commit)
        flush.run_once()
    assert not JobStats.objects.exists()
    collector.record_claims([make_lease_for_queue("q")])  # Recorded before the retry.
    assert flush.run_once(), "there is more to write"
    assert totals()["claimed"] == 1
    assert not flush.run_once()
    assert totals()["claimed"] == 2


@pytest.mark.django_db
def test_stats_write_failure_is_logged_once_and_not_raised(caplog: pytest.LogCaptureFixture) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "ALTER TABLE django_pgqueue_jobstats ADD CONSTRAINT none CHECK (claimed < 0) NOT VALID"
        )
    collector = StatsCollector()
    flush = make_flusher(collector)
    for _ in range(2):
        collector.record_claims([make_lease_for_queue("q")])
        flush.run_once()
    assert [record.__dict__["event"] for record in caplog.records] == ["stats_write_failed"]


@pytest.mark.django_db
def test_stats_are_pruned_after_two_days() -> None:
    for age in (47, 49):
        JobStats.objects.create(minute=Now() - timedelta(hours=age), queue="q", task="t", claimed=age)
    assert StatsPruner(using="default").run_once() == 1
    assert totals()["claimed"] == 47


@pytest.mark.django_db
def test_95th_percentile_does_not_exceed_longest_measured_duration() -> None:
    collector = StatsCollector()
    flusher = make_flusher(collector)

    def record_job(seconds: float) -> None:
        lease = make_lease_for_queue("q")._replace(waited=seconds)
        collector.record_claims([lease])
        collector.record_outcomes([accepted(AttemptOutcome.done(lease, seconds=seconds), State.DONE)])
        flusher.run_once()

    record_job(1700.0)
    JobStats.objects.update(minute=Now() - timedelta(hours=2))
    record_job(700.0)
    record_job(610.0)
    recent = stats.fetch_recent_stats(timedelta(hours=1), using="default")["q"]
    assert recent.wait_p95 == recent.run_p95 == timedelta(seconds=695)


@pytest.mark.django_db
def test_wait_time_does_not_start_before_job_was_enqueued() -> None:
    new_job(run_after=Now() - timedelta(days=1))
    waited = claim_one().waited
    assert waited is not None and waited < 3600
