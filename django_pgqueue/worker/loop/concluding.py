"""What a worker does once it knows what became of its endings: it forgets the leases, and tells whom they concern."""

from __future__ import annotations

from collections.abc import Sequence

from ...outcomes import Accepted, Ending, Settled, settle
from ...states import Verdict
from ..services.announcer import Announcer
from .apart import SetApart
from .following import Following
from .registry import Registry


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
