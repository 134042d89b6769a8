"""The worker loop's transaction: save outcomes, unblock the jobs that waited for them, and claim more jobs."""

from __future__ import annotations

from typing import NamedTuple

from django.db import DatabaseError, transaction

from ...faults import is_locked, is_outage, retry_conflicts
from ...hints import hint_after_commit
from ...lease import Lease
from ...outcomes import Accepted, Ending, end, end_singly
from ...outcomes.dependents import Released, release
from ...policies.limits import Admission, admit
from ...states import State
from .admitting import Admitting
from .apart import SetApart
from .claimer import Claimer
from .following import Asked, Following
from .locked import LockedRecords
from .room import ClaimSize


class Exchanged(NamedTuple):
    """The new leases and the accepted outcomes of one transaction.

    `is_plain` is true if all the jobs succeeded and no limit or workflow was waiting for them.
    """

    leases: list[Lease]
    accepted: Accepted
    is_plain: bool = False


class _Made(NamedTuple):
    """What one transaction has come to."""

    exchanged: Exchanged
    released: Released | None = None
    admission: Admission | None = None


class Exchange:
    """Saves outcomes and claims the next jobs with a single commit. Used only by the loop thread."""

    def __init__(
        self,
        *,
        using: str,
        claimer: Claimer,
        admitting: Admitting,
        following: Following,
        apart: SetApart,
        locked: LockedRecords,
    ) -> None:
        self._using = using
        self._claimer = claimer
        self._admitting = admitting
        self._following = following
        self._apart = apart
        self._locked = locked

    def run(self, endings: list[Ending], size: ClaimSize) -> Exchanged:
        """Save the outcomes in `endings` and claim up to `size.limit` jobs.

        If a row makes the transaction fail, repeat the work in smaller transactions so that the other jobs proceed.
        Raises DatabaseError if the database is unavailable.
        """
        keys = self._admitting.due(endings)
        asked = self._following.due(endings)
        if not endings and not size.limit and not keys and not asked:
            return Exchanged([], {})
        if self._locked.is_on and any(ending.leaves_record for ending in endings):
            endings = [ending for ending in endings if not ending.leaves_record]
        try:
            made = retry_conflicts(lambda: self._once(endings, asked, keys, size))
        except DatabaseError as error:
            if is_locked(error) and any(ending.leaves_record for ending in endings):
                self._locked.note(error)
                return self.run(endings, size)
            if is_outage(error):
                raise
            if endings:
                accepted = end_singly(endings, using=self._using, refused=self._apart.refused)
                exchanged = Exchanged([], accepted)
            else:
                exchanged = Exchanged(self._claimer.claim_in_parts(size.free_slots), {})
            self._admitting.ask_apart(keys)
            if asked is not None:
                self._following.look_apart(asked)
            return exchanged
        if asked is not None and made.released is not None:
            self._following.note(asked, made.released)
            self._admitting.hear(made.released.keys, is_new=True)
        if made.admission is not None:
            self._admitting.note(keys, made.admission)
        return made.exchanged

    def _once(self, endings: list[Ending], asked: Asked | None, keys: list[str], size: ClaimSize) -> _Made:
        with transaction.atomic(using=self._using):
            accepted = end(endings, using=self._using)
            released = (
                None if asked is None else release(asked.ended, children=asked.children, using=self._using)
            )
            admission = admit(keys, using=self._using) if keys else None
            new = [*(released.ready if released else ()), *(admission.jobs if admission else ())]
            if new:
                self._claimer.admitted(new)
            leases = self._claimer.claim(size)
            if new and not {job_id for _, (_, job_id) in new} <= {lease.job_id for lease in leases}:
                hint_after_commit(State.READY, using=self._using)
            if released is not None and released.is_scheduled:
                hint_after_commit(State.SCHEDULED, using=self._using)
        has_waiters = asked is not None or bool(keys) or bool(self._claimer.limited_queues)
        is_plain = not has_waiters and all(ending.state == State.DONE for ending in endings)
        return _Made(Exchanged(leases, accepted, is_plain), released, admission)
