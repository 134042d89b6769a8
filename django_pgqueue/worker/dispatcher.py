"""The transaction in which the worker loop saves outcomes, unblocks jobs and claims new ones.

After the commit, finished jobs are removed from the lease registry and reported. Outcomes that the database
cannot save are set aside, so that they do not delay other jobs.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import NamedTuple

from django.db import DatabaseError, transaction

from ..constants import State, Verdict
from ..db.errors import (
    MAX_TRACKED_ROWS,
    RowErrorBackoff,
    first_line,
    is_lock_timeout,
    is_outage,
    retry_conflicts,
)
from ..db.notify import notify_after_commit
from ..jobs.finish import AcceptedWrites, resolve_write_results, save_outcomes, save_outcomes_individually
from ..jobs.lease import Lease, LeaseKey
from ..jobs.outcomes import AttemptOutcome, WriteResult
from ..log import log_extra, logger
from ..policies.limits import LimitUnblocker, UnblockResult, unblock_jobs
from ..policies.workflows import DependencyCheck, DependencyResolver, UnblockedJobs, unblock_dependents
from .claimer import Claimer, ClaimSize
from .leases import LeaseRegistry
from .reporter import Reporter

# After a lock timeout on the failure or event table, how long to postpone the outcomes that write there.
TABLE_LOCK_PAUSE_SECONDS = 0.25
TABLE_LOCK_LOG_INTERVAL_SECONDS = 30.0
# The maximum number of unsaved outcomes to retry in one iteration of the loop.
UNSAVED_RETRY_BATCH_SIZE = 10


class Dispatcher:
    """Saves outcomes and claims the next jobs with a single commit. Used only by the loop thread.

    The loop calls `dispatch()`, `handle_accepted()`, `handle_unaccepted()` and `cancel_dependents()` in that
    order. It starts the new jobs before the last two steps, which may run queries and therefore fail.
    """

    def __init__(
        self,
        *,
        using: str,
        registry: LeaseRegistry,
        claimer: Claimer,
        limits: LimitUnblocker,
        reporter: Reporter,
    ) -> None:
        self._using = using
        self._registry = registry
        self._claimer = claimer
        self._limits = limits
        self._reporter = reporter
        self._workflows = DependencyResolver(using=using, send=reporter.send)
        self._unsaved = UnsavedOutcomes(registry)
        self._table_locked_until = 0.0
        self._log_table_lock_at = 0.0

    def dispatch(self, outcomes: list[AttemptOutcome], size: ClaimSize) -> DispatchResult:
        """Save `outcomes`, unblock the jobs that were waiting, and claim up to `size.limit` jobs.

        If a row makes the transaction fail, repeat the work in smaller transactions so that the other jobs proceed.
        Raises DatabaseError if the database is unavailable.
        """
        limit_keys = self._limits.get_due_keys(outcomes)
        dependents = self._workflows.get_due_check(outcomes)
        if not outcomes and not size.limit and not limit_keys and not dependents:
            return DispatchResult([], {})
        if time.monotonic() < self._table_locked_until:
            outcomes = [outcome for outcome in outcomes if not outcome.has_failure_or_event]
        try:
            result, workflow_result, limit_result = retry_conflicts(
                lambda: self._run_transaction(outcomes, dependents, limit_keys, size)
            )
        except DatabaseError as error:
            if is_lock_timeout(error) and any(outcome.has_failure_or_event for outcome in outcomes):
                self.record_table_lock_timeout(error)
                return self.dispatch(outcomes, size)
            if is_outage(error):
                raise
            return self._run_separate_transactions(outcomes, dependents, limit_keys, size)
        if dependents is not None and workflow_result is not None:
            self._workflows.record_result(dependents, workflow_result)
            self._limits.request_unblock(workflow_result.keys, is_new=True)
        if limit_result is not None:
            self._limits.record_result(limit_keys, limit_result)
        return result

    def _run_transaction(
        self,
        outcomes: list[AttemptOutcome],
        dependents: DependencyCheck | None,
        limit_keys: list[str],
        size: ClaimSize,
    ) -> tuple[DispatchResult, UnblockedJobs | None, UnblockResult | None]:
        """Return the transaction's result, and the jobs that workflows and limits unblocked in it."""
        with transaction.atomic(using=self._using):
            accepted = save_outcomes(outcomes, using=self._using)
            workflow_result = None
            if dependents is not None:
                workflow_result = unblock_dependents(
                    dependents.finished, children=dependents.children, using=self._using
                )
            limit_result = unblock_jobs(limit_keys, using=self._using) if limit_keys else None
            unblocked = [
                *(workflow_result.ready if workflow_result else ()),
                *(limit_result.jobs if limit_result else ()),
            ]
            if unblocked:
                self._claimer.record_unblocked_jobs(unblocked)
            leases = self._claimer.claim(size)
            # Notify other workers of the unblocked jobs that this worker did not claim.
            if unblocked and {job_id for _, (_, job_id) in unblocked} - {lease.job_id for lease in leases}:
                notify_after_commit(State.READY, using=self._using)
            if workflow_result is not None and workflow_result.is_scheduled:
                notify_after_commit(State.SCHEDULED, using=self._using)
        has_waiters = dependents is not None or bool(limit_keys) or bool(self._claimer.limited_queues)
        is_plain = not has_waiters and all(outcome.state == State.DONE for outcome in outcomes)
        return DispatchResult(leases, accepted, is_plain), workflow_result, limit_result

    def _run_separate_transactions(
        self,
        outcomes: list[AttemptOutcome],
        dependents: DependencyCheck | None,
        limit_keys: list[str],
        size: ClaimSize,
    ) -> DispatchResult:
        """Isolate the row that made the combined transaction fail. Claim only if there are no outcomes to save."""
        if outcomes:
            accepted = save_outcomes_individually(
                outcomes, using=self._using, errors=self._unsaved.new_errors
            )
            result = DispatchResult([], accepted)
        else:
            result = DispatchResult(self._claimer.claim_in_separate_transactions(size.free_slots), {})
        self._limits.unblock_separately(limit_keys)
        if dependents is not None:
            self._workflows.unblock_separately(dependents)
        return result

    def handle_accepted_outcomes(self, outcomes: list[AttemptOutcome], accepted: AcceptedWrites) -> int:
        """Report the accepted outcomes, and return how many of these jobs were released without starting."""
        saved = [outcome for outcome in outcomes if outcome.lease.key in accepted]
        return self._drop_leases_and_report_outcomes(resolve_write_results(saved, accepted, using=self._using))

    def handle_unaccepted_outcomes(
        self, outcomes: list[AttemptOutcome], accepted: AcceptedWrites, *, is_stopping: bool
    ) -> int:
        """Resolve the other outcomes, and return how many of these jobs were released without starting.

        The job's row shows whether an outcome was rejected or had already been saved. An outcome that cannot be
        resolved yet, for example because the row is locked, is retried later.
        """
        unaccepted = [outcome for outcome in outcomes if outcome.lease.key not in accepted]
        try:
            results = resolve_write_results(unaccepted, accepted, using=self._using, from_worker=True)
        except BaseException:
            self._registry.requeue_outcomes(unaccepted)
            raise
        unresolved = [result.outcome for result in results if result.busy]
        self._registry.requeue_outcomes(self._unsaved.keep_failed_writes_for_retry(unresolved, is_stopping=is_stopping))
        return self._drop_leases_and_report_outcomes([result for result in results if not result.busy])

    def _drop_leases_and_report_outcomes(self, results: Sequence[WriteResult]) -> int:
        """Drop the leases, report the results, and return how many jobs were released without starting."""
        self._registry.remove([result.outcome.lease for result in results])
        saved_verdicts = (Verdict.ACCEPTED, Verdict.ALREADY_ACCEPTED)
        if saved := [result for result in results if result.verdict in saved_verdicts]:
            self._reporter.report_outcomes(saved)
            self._workflows.record_finished_jobs(saved)
        self._registry.stats.record_outcomes(results)
        return sum(result.outcome.is_released_unstarted for result in results)

    def cancel_dependents(self) -> None:
        """Cancel the dependents of failed and cancelled jobs, or unblock those that allow a failure."""
        self._workflows.resolve_unsuccessful_jobs()

    @property
    def has_pending_dependents(self) -> bool:
        """Whether the dependents of a finished job still have to be checked."""
        return self._workflows.has_pending_checks

    def requeue_unsaved_outcomes(self, *, is_stopping: bool) -> None:
        """Return the unsaved outcomes that are due for a retry to the registry."""
        self._unsaved.requeue(is_stopping=is_stopping)

    @property
    def unsaved_outcome_count(self) -> int:
        """The number of outcomes that are set aside. Their jobs have a lease but occupy no slot."""
        return len(self._unsaved)

    def record_table_lock_timeout(self, error: BaseException) -> None:
        """After a lock timeout, briefly postpone the outcomes that insert a failure or an event."""
        now = time.monotonic()
        self._table_locked_until = now + TABLE_LOCK_PAUSE_SECONDS
        if now >= self._log_table_lock_at:
            self._log_table_lock_at = now + TABLE_LOCK_LOG_INTERVAL_SECONDS
            logger.warning(
                "The Failure or Event table is locked (%s). "
                "The worker will record failed attempts and reclaim jobs later.",
                first_line(error),
                extra=log_extra("records_locked"),
            )


class DispatchResult(NamedTuple):
    """The new leases and the accepted outcomes of one transaction.

    `is_plain` is true if all the jobs succeeded and no limit or workflow was waiting for them.
    """

    leases: list[Lease]
    accepted: AcceptedWrites
    is_plain: bool = False


class UnsavedOutcomes:
    """Holds outcomes whose write raised an error, for example in a trigger, and retries them later.

    The worker keeps renewing their leases, but their slots are free. If the worker is stopping or has too
    many of these outcomes, it abandons them and lets their leases expire.
    """

    def __init__(self, registry: LeaseRegistry) -> None:
        self._registry = registry
        self._outcomes: dict[LeaseKey, AttemptOutcome] = {}
        self._backoff: RowErrorBackoff[LeaseKey] = RowErrorBackoff("Could not save the outcome of job %s")
        self.new_errors: dict[LeaseKey, DatabaseError] = {}  # Filled by Dispatcher, consumed by set_aside().

    def __len__(self) -> int:
        return len(self._outcomes)

    def requeue(self, *, is_stopping: bool) -> None:
        """Return a batch of due outcomes to the registry, or all outcomes if the worker is stopping."""
        if not self._outcomes:
            return
        waiting = [] if is_stopping else self._backoff.get_skipped_rows()
        due = [key for key in self._outcomes if key not in waiting]
        if not is_stopping:
            due = due[:UNSAVED_RETRY_BATCH_SIZE]
        self._registry.requeue_outcomes([self._outcomes.pop(key) for key in due])

    def keep_failed_writes_for_retry(self, outcomes: Sequence[AttemptOutcome], *, is_stopping: bool) -> list[AttemptOutcome]:
        """Keep the outcomes that have an entry in `new_errors`, and return the others."""
        if not self.new_errors:
            return list(outcomes)
        for outcome in outcomes:
            if (error := self.new_errors.get(outcome.lease.key)) is not None:
                self._backoff.record_error(outcome.lease.key, error)
                self._outcomes[outcome.lease.key] = outcome
        while len(self._outcomes) > (0 if is_stopping else MAX_TRACKED_ROWS):
            self._abandon_outcome(self._outcomes.pop(next(iter(self._outcomes))))
        others = [outcome for outcome in outcomes if outcome.lease.key not in self.new_errors]
        self.new_errors = {}
        return others

    def _abandon_outcome(self, outcome: AttemptOutcome) -> None:
        self._registry.remove([outcome.lease])
        logger.warning(
            "Could not save the outcome of job %s. Its lease will no longer be renewed.",
            outcome.lease.job_id,
            extra=log_extra("outcome_not_saved", outcome.lease),
        )
