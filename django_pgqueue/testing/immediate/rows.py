"""What the blocks of a job in memory ask of its row: nobody else can have taken the job."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from django.db.backends.base.base import BaseDatabaseWrapper
from django.utils import timezone

from ...context.rows import Rows
from ...holding import Holding
from ...outcomes import Accepted, Ending
from ...outcomes.own import RowLock, get_transaction_id
from ...states import Action, Verdict
from .jobs import JOBS, MemoryJob

_LONG = timedelta(days=36500)


class MemoryRows(Rows):
    """Stands for the tables. The transactions of the blocks are real ones."""

    def hold(self, holding: Holding, connection: BaseDatabaseWrapper) -> RowLock | None:
        """Return a lock whose lease never needs renewal, or None if the job is already completed."""
        return None if holding.run.completed else RowLock(_LONG, get_transaction_id(connection))

    def end(self, ending: Ending, connection: BaseDatabaseWrapper, transaction_id: int) -> Accepted:
        """Accept the completion, provided that the connection is still in transaction `transaction_id`."""
        if get_transaction_id(connection) != transaction_id:
            return {}
        return {ending.lease.key: (str(ending.state), timezone.now())}

    def refused(self, holding: Holding, action: Action) -> Verdict | None:
        """Refuse what a job writes that has completed itself."""
        return Verdict.NOT_RUNNING if holding.run.completed else None

    def committer(self, holding: Holding) -> int:
        """Return 0: there is no row that could tell of a lost reply."""
        return 0

    def results(self, holding: Holding) -> list[Any]:
        """Return the results of the jobs that this one needed, in order."""
        return _job(holding).needs.results()

    def effect(self, holding: Holding, key: str) -> tuple[bool, Any, bool]:
        """Return what is kept of an effect."""
        effects = _job(holding).effects
        return key in effects, effects.get(key), not holding.run.completed

    def keep_effect(self, holding: Holding, key: str, result: Any) -> None:
        """Keep the result of an effect."""
        _job(holding).effects[key] = result


def _job(holding: Holding) -> MemoryJob:
    job = JOBS.get(holding.lease.job_id)
    assert job is not None, "a job that runs is not forgotten"
    return job


class MemoryHolding(Holding):
    """The lease of a job in memory."""

    __slots__ = ()
    rows = MemoryRows()
