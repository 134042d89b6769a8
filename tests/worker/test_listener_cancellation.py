"""What the loop makes of cancelled jobs, on the real table and with a pool that only takes note."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.db import OperationalError, connection
from django.test.utils import CaptureQueriesContext

from django_pgqueue.jobs import finish
from django_pgqueue.jobs.lease import ClaimedJob
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.models import Failure, Rejection
from django_pgqueue.operations import transitions
from django_pgqueue.worker.leases import LeaseRegistry
from django_pgqueue.worker.listener import CANCEL_RETRY_SECONDS, CancellationHandler
from django_pgqueue.worker.pools.base import CancelStatus
from tests.support.holding import holding_of
from tests.support.tools import claim_one, new_job, reclaimed, row

pytestmark = pytest.mark.django_db


class Here:
    """A loop's part in cancellations, and what it has asked its pool for."""

    def __init__(self) -> None:
        self.registry = LeaseRegistry(threading.Event())
        self.answers: list[CancelStatus] = []  # TOLD, once there are no more
        self.calls: list[tuple[int, bool]] = []
        pool: Any = self
        self.cancelling = CancellationHandler(using="default", registry=self.registry, pool=pool)

    def cancel(self, holding: ClaimedJob, *, forced: bool) -> CancelStatus:
        self.calls.append((holding.lease.job_id, forced))
        return self.answers.pop(0) if self.answers else CancelStatus.REQUESTED

    def hold(self) -> ClaimedJob:
        new_job()
        holding = holding_of(claim_one())
        self.registry.add([holding])
        return holding

    def look(self) -> int:
        """Heed what is asked; return with how many statements."""
        with CaptureQueriesContext(connection) as queries:
            self.cancelling.process_cancellations()
        return len(queries)

    def write(self) -> None:
        """Write the endings that wait, as the next cycle does."""
        endings = self.registry.take_outcomes()
        finish.resolve_write_results(
            endings, finish.save_outcomes(endings, using="default"), using="default", from_worker=True
        )


@pytest.fixture
def here() -> Iterator[Here]:
    return Here()


def request(holding: ClaimedJob, *, by_force: bool = False) -> None:
    transitions.cancel(holding.lease.job_id, force=by_force)


def test_a_cycle_without_a_cancellation_asks_nothing(here: Here) -> None:
    request(here.hold())
    assert here.look() == 0
    assert here.calls == []


def test_a_worker_without_jobs_asks_nothing(here: Here) -> None:
    here.cancelling.request_check()
    assert here.look() == 0


def test_one_statement_finds_those_that_are_to_be_cancelled_and_each_is_reached_once(here: Here) -> None:
    wanted, _, other = here.hold(), here.hold(), here.hold()
    request(wanted)
    request(other, by_force=True)
    for _ in range(3):  # each heartbeat asks again, as long as they run
        here.cancelling.request_check()
        assert here.look() == 1
    assert here.calls == [(wanted.lease.job_id, False), (other.lease.job_id, True)]
    assert [holding.lease_state.cancel_requested for holding in here.registry.get_jobs()] == [
        True,
        False,
        True,
    ]
    assert here.look() == 0


def test_force_comes_through_after_a_plain_request(here: Here) -> None:
    holding = here.hold()
    for by_force in (False, True, True):
        request(holding, by_force=by_force)
        here.cancelling.request_check()
        here.look()
    assert here.calls == [(holding.lease.job_id, False), (holding.lease.job_id, True)]


def test_a_job_that_cannot_be_reached_now_is_tried_again_soon_without_a_statement(here: Here) -> None:
    here.answers = [CancelStatus.DEFERRED, CancelStatus.DEFERRED]
    request(here.hold())
    here.cancelling.request_check()
    assert here.cancelling.retry_delay is None
    assert (here.look(), here.cancelling.retry_delay) == (1, CANCEL_RETRY_SECONDS)
    assert (here.look(), here.look(), here.cancelling.retry_delay) == (0, 0, None)
    assert len(here.calls) == 3


def test_nothing_is_interrupted_in_the_middle_of_a_commit_of_its_own(here: Here) -> None:
    holding = here.hold()
    request(holding, by_force=True)
    holding.run.committing_since = 1.0
    here.cancelling.request_check()
    here.look()
    assert here.calls == []
    holding.run.committing_since = None
    here.look()
    assert len(here.calls) == 1


def test_a_job_that_has_ended_by_itself_is_left_alone_and_keeps_its_end(here: Here) -> None:
    ended, completed = here.hold(), here.hold()
    for holding in (ended, completed):
        request(holding, by_force=True)
    here.registry.submit_outcome(ended, AttemptOutcome.done(ended.lease))
    completed.run.completed = True
    here.cancelling.request_check()
    here.look()
    assert here.calls == []
    here.write()
    assert row(ended.lease.job_id).state == "done"


def test_one_that_ends_while_it_is_interrupted_has_the_end_that_came_first(here: Here) -> None:
    holding = here.hold()
    request(holding, by_force=True)
    here.cancel = lambda holding, **given: (  # type: ignore[method-assign]
        here.registry.submit_outcome(holding, AttemptOutcome.done(holding.lease)) and CancelStatus.INTERRUPTED
    )
    here.cancelling.request_check()
    here.look()
    here.write()
    assert row(holding.lease.job_id).state == "done"
    assert not Failure.objects.exists()


def test_the_request_for_a_claim_that_another_worker_has_by_now_reaches_nobody_here(here: Here) -> None:
    stale = here.hold()
    reclaimed(stale.lease)
    request(stale, by_force=True)
    here.cancelling.request_check()
    assert here.look() == 1
    assert (here.calls, stale.lease_state.cancel_requested) == ([], False)


def test_an_interrupted_job_is_on_record_as_cancelled(here: Here, caplog: Any) -> None:
    caplog.set_level(logging.INFO, logger="django_pgqueue")
    holding = here.hold()
    request(holding, by_force=True)
    here.answers = [CancelStatus.INTERRUPTED]
    here.cancelling.request_check()
    here.look()
    here.write()
    job = row(holding.lease.job_id)
    assert (job.state, job.attempts) == ("cancelled", 1)
    (failure,) = job.failures.all()
    assert (failure.kind, failure.exception_class) == ("cancelled", "django_pgqueue.exceptions.JobCancelled")
    assert f"cancellation of job {job.pk} was requested" in failure.message
    assert not Rejection.objects.exists()
    (line,) = [record for record in caplog.records if getattr(record, "event", "") == "cancelling"]
    assert (
        line.getMessage() == f"Job {job.pk} (shop.tasks.nothing) is being cancelled: the job was interrupted"
    )


def test_a_job_that_was_taken_back_is_cancelled_without_a_failure_and_without_an_attempt(here: Here) -> None:
    holding = here.hold()
    request(holding)
    here.answers = [CancelStatus.DEQUEUED]
    here.cancelling.request_check()
    here.look()
    here.write()
    job = row(holding.lease.job_id)
    assert (job.state, job.attempts, job.failures.count()) == ("cancelled", 0, 0)


def test_a_look_that_the_database_fails_is_repeated(here: Here) -> None:
    request(here.hold())
    here.cancelling.request_check()

    def fail(execute: Callable[..., Any], *given: Any) -> Any:
        raise OperationalError("away")

    with connection.execute_wrapper(fail), pytest.raises(OperationalError):
        here.cancelling.process_cancellations()
    assert here.look() == 1
    assert len(here.calls) == 1
