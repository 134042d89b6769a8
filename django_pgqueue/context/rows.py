"""A running job's own row and those of its effects: all that its blocks ask of the queue's tables, and write there."""

from __future__ import annotations

from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.models import FilteredRelation, Q

from ..connections import apart, server_process
from ..holding import Holding
from ..models import Effect, Job, Prerequisite
from ..outcomes import Accepted, Ending, own
from ..rejections import record
from ..states import Action, State, Verdict
from ..verdicts import sort_out


class Rows:
    """The rows of the queue's tables. A job that has none there brings others, as `Holding.rows`."""

    def hold(self, holding: Holding, connection: BaseDatabaseWrapper) -> own.RowLock | None:
        """Lock the job's row. Return None if the claim is not current."""
        return own.hold(holding.lease, connection)

    def end(self, ending: Ending, connection: BaseDatabaseWrapper, transaction_id: int) -> Accepted:
        """Mark the job as done, provided that the connection is still in transaction `transaction_id`."""
        return own.end(ending, connection, transaction_id)

    def refused(self, holding: Holding, action: Action) -> Verdict | None:
        """Record that a write was refused, whatever transaction the caller is in; None if the lease owns the job."""
        with apart(holding.using):
            (refused,) = sort_out([holding.lease], action, using=holding.using)
            if refused is None:
                return None
            if refused.verdict.is_rejection:
                record([refused], using=holding.using)
            return refused.verdict

    def committer(self, holding: Holding) -> int:
        """Return the server process of the current transaction; 0 if no row could tell whether that was committed."""
        return server_process(holding.using)

    def effect(self, holding: Holding, key: str) -> tuple[bool, Any, bool]:
        """Return whether the job has had the effect, its result, and whether the lease owns a running job."""
        known = FilteredRelation("effects", condition=Q(effects__key=key))
        job = Job.objects.using(holding.using).claimed_as(holding.lease).annotate(known=known)
        found = job.values_list("known__pk", "known__result", "state").first()
        effect, result, state = found or (None, None, None)
        return effect is not None, result, state == State.RUNNING

    def results(self, holding: Holding) -> list[Any]:
        """Return the results of the jobs that this one needed, in order.

        None stands for one that is not done, where any end was enough. Raises LookupError for one that was
        needed done, and is gone or runs again.
        """
        needed = Prerequisite.objects.using(holding.using).filter(
            job_id=holding.lease.job_id, position__gte=0
        )
        needs = list(needed.order_by("position").values_list("needs_id", "any_end"))
        jobs = Job.objects.using(holding.using).filter(pk__in={job_id for job_id, _ in needs})
        found = {
            job_id: (state, result) for job_id, state, result in jobs.values_list("pk", "state", "result")
        }
        for job_id, any_end in needs:
            state, _ = found.get(job_id, (None, None))
            if not any_end and state != State.DONE:
                became = "was deleted" if state is None else f"was run again, and is {state}"
                raise LookupError(f"job {job_id}, whose result this one needs, {became}")
        return [found[job_id][1] if job_id in found else None for job_id, _ in needs]

    def keep_effect(self, holding: Holding, key: str, result: Any) -> None:
        """Keep the result of an effect, in the current transaction."""
        lease = holding.lease
        Effect.objects.using(holding.using).create(
            job_id=lease.job_id, key=key, generation=lease.generation, result=result
        )


_TABLES = Rows()


def rows_of(holding: Holding) -> Rows:
    """Return where the job of this lease has its row."""
    return holding.rows or _TABLES
