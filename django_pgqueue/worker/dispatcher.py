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
from ..db.errors import MOST_REFUSED, Refusals, first_line, is_locked, is_outage, retry_conflicts
from ..db.notify import hint_after_commit
from ..jobs.finish import Accepted, end, end_singly, settle
from ..jobs.lease import Key, Lease
from ..jobs.outcomes import Ending, Settled
from ..log import about, logger
from ..policies.limits import Admission, Admitting, admit
from ..policies.workflows import Asked, Following, Released, release
from .claimer import Claimer, ClaimSize
from .leases import Registry
from .reporter import Announcer

ASKED_AT_ONCE = 10

PAUSE_SECONDS = 0.25
LOG_SECONDS = 30.0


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


class Concluding:
    """Takes the verdicts of endings; used by the loop only."""

    def __init__(
        self, *, using: str, registry: Registry, apart: SetApart, following: Following, announcer: Announcer
    ) -> None:
        self._using = using
        self._registry = registry
        self._apart = apart
        self._following = following
        self._announcer = announcer

    def accepted(self, endings: list[Ending], accepted: Accepted) -> int:
        """Process the accepted outcomes, and return how many of these jobs were released without starting."""
        through = [ending for ending in endings if ending.lease.key in accepted]
        return self._conclude(settle(through, accepted, using=self._using))

    def rest(self, endings: list[Ending], accepted: Accepted, *, is_last: bool) -> int:
        """Take the other verdicts, and do the same; an ending that cannot be judged now is asked again."""
        rest = [ending for ending in endings if ending.lease.key not in accepted]
        try:
            replies = settle(rest, accepted, using=self._using, of_jobs=True)
        except BaseException:
            self._registry.put_back(rest)
            raise
        busy = [reply.ending for reply in replies if reply.busy]
        self._registry.put_back(self._apart.keep(busy, is_last=is_last))
        return self._conclude([reply for reply in replies if not reply.busy])

    def _conclude(self, replies: Sequence[Settled]) -> int:
        self._registry.forget([reply.ending.lease for reply in replies])
        through = (Verdict.ACCEPTED, Verdict.ALREADY_ACCEPTED)
        if accepted := [reply for reply in replies if reply.verdict in through]:
            self._announcer.announce(accepted)
            self._following.hear(accepted)
        self._registry.counting.ended(replies)
        return sum(reply.ending.is_released_unstarted for reply in replies)


class SetApart:
    """Keeps such endings, with their leases, and has each asked again now and then; the others go on. The loop's own.

    Their jobs have run, and their slots are free. A worker that stops, or has too many of them, leaves them to the ends
    of their leases.
    """

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._endings: dict[Key, Ending] = {}
        self._refusals: Refusals[Key] = Refusals("The end of job %s cannot be written")
        self.refused: dict[Key, DatabaseError] = {}  # by the database just now

    def __len__(self) -> int:
        return len(self._endings)

    def ask_again(self, *, is_last: bool) -> None:
        """Put those back into the registry whose time has come, a few each time; all if it is the last time."""
        if not self._endings:
            return
        waiting = [] if is_last else self._refusals.passed_over()
        due = [key for key in self._endings if key not in waiting]
        self._registry.put_back([self._endings.pop(key) for key in (due if is_last else due[:ASKED_AT_ONCE])])

    def keep(self, endings: Sequence[Ending], *, is_last: bool) -> list[Ending]:
        """Keep those that the database has refused just now; return the others."""
        if not self.refused:
            return list(endings)
        for ending in endings:
            if (error := self.refused.get(ending.lease.key)) is not None:
                self._refusals.note(ending.lease.key, error)
                self._endings[ending.lease.key] = ending
        while len(self._endings) > (0 if is_last else MOST_REFUSED):
            self._leave(self._endings.pop(next(iter(self._endings))))
        others = [ending for ending in endings if ending.lease.key not in self.refused]
        self.refused = {}
        return others

    def _leave(self, ending: Ending) -> None:
        self._registry.forget([ending.lease])
        logger.warning(
            "Job %s: its end could not be written, and it is left to its lease",
            ending.lease.job_id,
            extra=about("left_to_lease", ending.lease),
        )


class LockedRecords:
    """Until when to leave alone what needs a record: failed attempts, expired jobs. Everything else goes on."""

    def __init__(self) -> None:
        self._until = 0.0
        self._log_at = 0.0

    @property
    def is_on(self) -> bool:
        """Whether it was locked a moment ago."""
        return time.monotonic() < self._until

    def note(self, error: BaseException) -> None:
        """Note that it is locked. Logged at once, then twice a minute."""
        now = time.monotonic()
        self._until = now + PAUSE_SECONDS
        if now >= self._log_at:
            self._log_at = now + LOG_SECONDS
            logger.warning(
                "Somebody has locked a table of records (%s): failed attempts and expired jobs wait for it",
                first_line(error),
                extra=about("records_locked"),
            )
