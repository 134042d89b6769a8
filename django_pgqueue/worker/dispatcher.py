"""The transaction in which the worker loop saves outcomes, unblocks jobs and claims new ones.

After the commit, finished jobs are removed from the lease registry and reported. Outcomes that the database
cannot save are kept for a later retry, so that they do not delay other jobs.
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
    first_line_of_error,
    is_lock_timeout,
    is_transient_error,
    retry_on_conflict,
)
from ..db.notify import notify_workers_after_commit, notify_workers_of_backlog
from ..jobs.finish import (
    AcceptedWrites,
    check_which_outcomes_were_saved,
    save_outcomes,
    save_outcomes_individually,
)
from ..jobs.lease import Lease, LeaseKey
from ..jobs.outcomes import AttemptOutcome, OutcomeSaveResult
from ..log import log_extra, logger
from ..policies.limits import LimitUnblocker, LimitUnblockResult, unblock_jobs
from ..policies.workflows import (
    DependencyCheckBatch,
    DependencyResolver,
    DependentUnblockResult,
    unblock_dependents,
)
from .claimer import ClaimSize, JobClaimer
from .leases import LeaseRegistry
from .reporter import JobOutcomeReporter

# After a lock timeout on the failure or event table, how long to postpone the outcomes that write there.
TABLE_LOCK_PAUSE_SECONDS = 0.25
TABLE_LOCK_LOG_INTERVAL_SECONDS = 30.0
# The maximum number of unsaved outcomes to retry in one iteration of the loop.
UNSAVED_RETRY_BATCH_SIZE = 10


class Dispatcher:
    """Saves the outcomes of finished jobs and claims the next jobs in a single transaction.

    Only the worker's main loop uses this class.
    """

    def __init__(
        self,
        *,
        using: str,
        registry: LeaseRegistry,
        claimer: JobClaimer,
        limits: LimitUnblocker,
        reporter: JobOutcomeReporter,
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

    def save_outcomes_and_claim_jobs(self, outcomes: list[AttemptOutcome], size: ClaimSize) -> DispatchResult:
        """Save the outcomes of finished jobs and claim up to `size.limit` new jobs, in one transaction.

        Jobs that were waiting for the finished jobs become ready. If one bad row makes the transaction fail,
        the work is retried in smaller transactions. Raise DatabaseError if the database is unavailable.
        """
        limit_keys = self._limits.collect_limit_keys_to_check(outcomes)
        dependents = self._workflows.get_pending_dependency_check(outcomes)
        if not outcomes and not size.limit and not limit_keys and not dependents:
            return DispatchResult([], {})
        if time.monotonic() < self._table_locked_until:
            outcomes = [outcome for outcome in outcomes if not outcome.needs_history_record]
        try:
            result, workflow_result, limit_result = retry_on_conflict(
                lambda: self._save_and_claim_in_one_transaction(outcomes, dependents, limit_keys, size)
            )
        except DatabaseError as error:
            if is_lock_timeout(error) and any(outcome.needs_history_record for outcome in outcomes):
                self.record_table_lock_timeout(error)
                return self.save_outcomes_and_claim_jobs(outcomes, size)
            if is_transient_error(error):
                raise
            return self._retry_in_separate_transactions(outcomes, dependents, limit_keys, size)
        if dependents is not None and workflow_result is not None:
            self._workflows.record_result(dependents, workflow_result)
            self._limits.request_unblock_check(workflow_result.keys, is_new=True)
        if limit_result is not None:
            self._limits.record_result(limit_keys, limit_result)
        return result

    def _save_and_claim_in_one_transaction(
        self,
        outcomes: list[AttemptOutcome],
        dependents: DependencyCheckBatch | None,
        limit_keys: list[str],
        size: ClaimSize,
    ) -> tuple[DispatchResult, DependentUnblockResult | None, LimitUnblockResult | None]:
        """Save job outcomes, make waiting jobs ready, and claim new jobs, all in one transaction.

        Return three values: the new leases and saved outcomes, the jobs that no longer wait for a dependency,
        and the jobs that no longer wait for a concurrency or rate limit.
        """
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
            claimed_ids = {lease.job_id for lease in leases} if unblocked else set()
            for queue in {queue for queue, (_, job_id) in unblocked if job_id not in claimed_ids}:
                notify_workers_of_backlog(queue, using=self._using)
            if workflow_result is not None and workflow_result.is_scheduled:
                notify_workers_after_commit(State.SCHEDULED, using=self._using)
        has_waiters = (
            dependents is not None or bool(limit_keys) or bool(self._claimer.concurrency_limited_queues)
        )
        is_plain = not has_waiters and all(outcome.state == State.DONE for outcome in outcomes)
        return DispatchResult(leases, accepted, is_plain), workflow_result, limit_result

    def _retry_in_separate_transactions(
        self,
        outcomes: list[AttemptOutcome],
        dependents: DependencyCheckBatch | None,
        limit_keys: list[str],
        size: ClaimSize,
    ) -> DispatchResult:
        """Retry saving outcomes or claiming jobs in smaller transactions, to isolate a bad row."""
        if outcomes:
            accepted = save_outcomes_individually(
                outcomes, using=self._using, errors=self._unsaved.new_errors
            )
            result = DispatchResult([], accepted)
        else:
            result = DispatchResult(self._claimer.claim_in_separate_transactions(size.free_slots), {})
        self._limits.unblock_in_separate_transactions(limit_keys)
        if dependents is not None:
            self._workflows.unblock_in_separate_transaction(dependents)
        return result

    def handle_accepted_outcomes(self, outcomes: list[AttemptOutcome], accepted: AcceptedWrites) -> int:
        """Stop tracking the jobs whose outcomes were saved, and queue their log messages and signals.

        Return how many of these jobs went back to the queue without having started.
        """
        saved = [outcome for outcome in outcomes if outcome.lease.key in accepted]
        return self._drop_leases_and_report_outcomes(
            check_which_outcomes_were_saved(saved, accepted, using=self._using)
        )

    def handle_unaccepted_outcomes(
        self, outcomes: list[AttemptOutcome], accepted: AcceptedWrites, *, is_stopping: bool
    ) -> int:
        """Retry or discard the job outcomes that the last transaction did not save.

        An outcome is dropped if it was saved earlier or the worker has lost the job's lease. Otherwise it is
        retried later. Return how many of the dropped outcomes were for jobs that never started.
        """
        unaccepted = [outcome for outcome in outcomes if outcome.lease.key not in accepted]
        try:
            results = check_which_outcomes_were_saved(
                unaccepted, accepted, using=self._using, from_worker=True
            )
        except BaseException:
            self._registry.requeue_outcomes(unaccepted)
            raise
        unresolved = [result.outcome for result in results if result.was_blocked_by_lock]
        self._registry.requeue_outcomes(
            self._unsaved.keep_failed_writes_for_retry(unresolved, is_stopping=is_stopping)
        )
        return self._drop_leases_and_report_outcomes(
            [result for result in results if not result.was_blocked_by_lock]
        )

    def _drop_leases_and_report_outcomes(self, results: Sequence[OutcomeSaveResult]) -> int:
        """Stop renewing the leases of finished jobs, and queue log messages and signals for saved outcomes.

        Return how many of these jobs were released without starting.
        """
        self._registry.remove([result.outcome.lease for result in results])
        saved_verdicts = (Verdict.ACCEPTED, Verdict.ALREADY_ACCEPTED)
        if saved := [result for result in results if result.verdict in saved_verdicts]:
            self._reporter.report_outcomes(saved)
            self._workflows.record_finished_jobs(saved)
        self._registry.stats.record_outcomes(results)
        return sum(result.outcome.is_released_before_start for result in results)

    def cancel_dependents(self) -> None:
        """Cancel the jobs that depend on a failed or cancelled job.

        A job that is configured to run even if its dependency fails is unblocked instead.
        """
        self._workflows.update_dependents_of_unsuccessful_jobs()

    @property
    def has_pending_dependents(self) -> bool:
        """Whether the worker still has to check if jobs that depend on a finished job can now run."""
        return self._workflows.has_pending_checks

    def requeue_unsaved_outcomes(self, *, is_stopping: bool) -> None:
        """Queue another attempt to save the job outcomes that previously caused a database error."""
        self._unsaved.requeue(is_stopping=is_stopping)

    @property
    def unsaved_outcome_count(self) -> int:
        """The number of finished jobs whose outcome could not be saved and is waiting for a retry.

        These jobs keep their lease, but do not count against the worker's concurrency.
        """
        return len(self._unsaved)

    def record_table_lock_timeout(self, error: BaseException) -> None:
        """Record a lock timeout on the Failure or Event table, and log an occasional warning.

        Job outcomes that write to these tables are postponed briefly, so that they do not delay other jobs.
        """
        now = time.monotonic()
        self._table_locked_until = now + TABLE_LOCK_PAUSE_SECONDS
        if now >= self._log_table_lock_at:
            self._log_table_lock_at = now + TABLE_LOCK_LOG_INTERVAL_SECONDS
            logger.warning(
                "The Failure or Event table is locked (%s). "
                "Recording failed attempts and reclaiming jobs are delayed until the lock is released.",
                first_line_of_error(error),
                extra=log_extra("records_locked"),
            )


class DispatchResult(NamedTuple):
    """The jobs that one transaction claimed, and the job outcomes that it saved."""

    leases: list[Lease]
    accepted: AcceptedWrites
    is_plain: bool = False  # All the jobs succeeded, and no other job can be waiting for them.


class UnsavedOutcomes:
    """Holds job outcomes that could not be saved, for example because a trigger raised an error.

    The worker retries them later and keeps renewing the jobs' leases, while it continues to run other jobs.
    If the worker is stopping or has too many unsaved outcomes, it discards them and lets the leases expire.
    """

    def __init__(self, registry: LeaseRegistry) -> None:
        self._registry = registry
        self._outcomes: dict[LeaseKey, AttemptOutcome] = {}
        self._backoff: RowErrorBackoff[LeaseKey] = RowErrorBackoff("Could not save the outcome of job %s")
        self.new_errors: dict[LeaseKey, DatabaseError] = {}  # Filled by Dispatcher.

    def __len__(self) -> int:
        return len(self._outcomes)

    def requeue(self, *, is_stopping: bool) -> None:
        """Queue a batch of job outcomes to be saved again, once their retry delay has passed.

        If the worker is stopping, queue all of them immediately.
        """
        if not self._outcomes:
            return
        waiting = [] if is_stopping else self._backoff.get_skipped_rows()
        due = [key for key in self._outcomes if key not in waiting]
        if not is_stopping:
            due = due[:UNSAVED_RETRY_BATCH_SIZE]
        self._registry.requeue_outcomes([self._outcomes.pop(key) for key in due])

    def keep_failed_writes_for_retry(
        self, outcomes: Sequence[AttemptOutcome], *, is_stopping: bool
    ) -> list[AttemptOutcome]:
        """Set aside the job outcomes that could not be saved because of a database error, for a later retry.

        Return the other outcomes.
        """
        if not self.new_errors:
            return list(outcomes)
        for outcome in outcomes:
            if (error := self.new_errors.get(outcome.lease.key)) is not None:
                self._backoff.record_error(outcome.lease.key, error)
                self._outcomes[outcome.lease.key] = outcome
        while len(self._outcomes) > (0 if is_stopping else MAX_TRACKED_ROWS):
            self._discard_unsaved_outcome(self._outcomes.pop(next(iter(self._outcomes))))
        others = [outcome for outcome in outcomes if outcome.lease.key not in self.new_errors]
        self.new_errors = {}
        return others

    def _discard_unsaved_outcome(self, outcome: AttemptOutcome) -> None:
        self._registry.remove([outcome.lease])
        logger.warning(
            "Could not save the outcome of job %s. Its lease will no longer be renewed.",
            outcome.lease.job_id,
            extra=log_extra("outcome_not_saved", outcome.lease),
        )
