"""The hold of a fenced block on its job's row, which keeps the lease and gives way in a conflict."""

from __future__ import annotations

from contextlib import AbstractContextManager, suppress
from types import TracebackType
from typing import Any

from django.db import DatabaseError, InterfaceError, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from ..exceptions import LeaseLost
from ..faults import is_conflict, retry_conflicts
from ..holding import Holding, uptime
from ..models import Event
from ..outcomes.own import get_transaction_id, renew_held
from ..states import Happening
from .rows import rows_of

# So many conflicts of one job in a row use up no attempt; the next one does.
MOST_CONFLICTS = 10


class TransactionEnded(Exception):
    """The task ended a fenced block's transaction itself. `fenced()` converts this to a public exception."""


class Grip:
    """One transaction (a savepoint in an open one) under the lock of the job's row.

    No heartbeat can renew the lease meanwhile, so the block does it, if less than half of the lease is left at its end.
    With `ends_job` there is nothing to renew once it has committed. Inside another block of the same job the row is
    held already, and that one sees to the rest.
    """

    def __init__(self, holding: Holding, connection: BaseDatabaseWrapper, *, ends_job: bool) -> None:
        self._holding = holding
        self._ends_job = ends_job
        self._connection = connection
        blocks = self._connection.atomic_blocks
        self._is_inner = any(getattr(block, "holds_job", None) == holding.lease.key for block in blocks)
        self._is_nested = bool(blocks)
        self._is_committed = False
        self.transaction_id = 0  # Set when this block locks the row.
        self._expires: float | None = None  # in seconds of `uptime()`; None until the row is held
        self._renewed_at: float | None = None
        block: Any = transaction.atomic(using=holding.using)
        block.holds_job = holding.lease.key
        self._block: AbstractContextManager[None] = block

    def __enter__(self) -> None:
        """Begin the transaction and lock the row.

        Raises LeaseLost if the job has moved on, or if a strict lease has expired by the time of the lock.
        """
        if self._is_nested:
            self._begin()
        else:  # under a stricter isolation level than READ COMMITTED a renewal in that moment is a conflict
            retry_conflicts(self._begin)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """End the transaction."""
        self._block.__exit__(kind, error, trace)

    def _begin(self) -> None:
        self._block.__enter__()
        try:
            self._take()
        except BaseException as error:
            self._block.__exit__(type(error), error, error.__traceback__)
            raise

    def _take(self) -> None:
        # First of the block's callbacks: a time limit holds for the others again, which may wait for anything.
        self._connection.on_commit(self._committed)
        if self._is_inner:
            return
        lease = self._holding.lease
        lock = rows_of(self._holding).hold(self._holding, self._connection)
        if lock is None or (lease.is_strict and lock.lease_remaining.total_seconds() <= 0):
            raise LeaseLost(lease.job_id, lease.generation)
        self._holding.run.fenced = True
        self._expires = uptime() + lock.lease_remaining.total_seconds()
        self.transaction_id = lock.transaction_id

    def check_transaction(self) -> None:
        """Raise TransactionEnded if the transaction about to commit is not the one that locked the row."""
        # A nested block needs no query: its savepoint cannot be released in another transaction.
        if self._is_nested or self._connection.needs_rollback:
            return
        if get_transaction_id(self._connection) != self.transaction_id:
            raise TransactionEnded

    def keep(self) -> None:
        """Renew the lease before the commit, if that is due. Raises TransactionManagementError if none would follow."""
        if self._connection.atomic_blocks[-1:] != [self._block]:
            raise transaction.TransactionManagementError(
                "an atomic() that was entered inside this block is still open, as in a generator that has not come to "
                "its end: Django would commit nothing. Leave it before the block ends."
            )
        if not self._ends_job and not self._connection.needs_rollback:
            self._renew()

    def let_go(self) -> None:
        """See to the lease once the block is over: one that was rolled back has renewed nothing."""
        self._holding.run.committing_since = None
        if not self._is_inner:
            self._holding.run.fenced = False
        if not self._is_committed and not self._connection.in_atomic_block:
            self._renewed_at = None
            self._renew_late()

    def note(self, error: BaseException) -> None:
        """Note a conflict that has rolled the block back: the attempt does not count, unless there were too many."""
        if self._is_nested or self._is_committed or not is_conflict(error):
            return
        lease, using = self._holding.lease, self._holding.using
        last = (lease.generation - MOST_CONFLICTS, lease.generation - 1)
        events = Event.objects.using(using).filter(job_id=lease.job_id, what=Happening.CONFLICT)
        with suppress(DatabaseError, InterfaceError):
            if events.filter(generation__range=last).count() < MOST_CONFLICTS:
                self._holding.run.conflict = error

    def _committed(self) -> None:
        self._holding.run.committing_since = None
        self._is_committed = True
        if self._renewed_at is not None:
            self._holding.renewed(sent_at=self._renewed_at)
        if self._is_nested and not self._ends_job:
            self._renew_late()  # the task's own transaction around it may have gone on for long

    def _renew_late(self) -> None:
        """Renew the lease although the row was let go a moment ago; not if the job is over, or the session."""
        is_over = self._holding.fate.ended or self._holding.run.completed
        if self._connection.connection is not None and not is_over:
            with suppress(DatabaseError, InterfaceError):
                self._renew()
                if self._renewed_at is not None:
                    self._holding.renewed(sent_at=self._renewed_at)

    def _renew(self) -> None:
        if self._expires is None:
            return
        duration = self._holding.lease.duration.total_seconds()
        expires = self._expires if self._renewed_at is None else self._renewed_at + duration
        now = uptime()
        if expires - now < duration / 2:
            renew_held(self._holding.lease, using=self._holding.using)
            self._renewed_at = now
