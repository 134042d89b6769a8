"""The writing parts of a worker's loop, a step at a time: between two of them may be a crash, or somebody else."""

from __future__ import annotations

import threading

from django_pgqueue.conf import Options
from django_pgqueue.holding import Holding, uptime
from django_pgqueue.lease import Lease
from django_pgqueue.outcomes import Ending
from django_pgqueue.policies.limits import blocked_keys
from django_pgqueue.worker.loop.admitting import Admitting
from django_pgqueue.worker.loop.apart import SetApart
from django_pgqueue.worker.loop.claimer import Claimer
from django_pgqueue.worker.loop.concluding import Concluding
from django_pgqueue.worker.loop.exchange import Exchange, Exchanged
from django_pgqueue.worker.loop.following import Following
from django_pgqueue.worker.loop.locked import LockedRecords
from django_pgqueue.worker.loop.registry import Registry
from django_pgqueue.worker.loop.room import ClaimSize
from django_pgqueue.worker.running.unknown import UnknownTasks
from django_pgqueue.worker.services.announcer import Announcer
from django_pgqueue.worker.settings import WorkerSettings

USING = "default"


class Hands:
    """One worker, which runs nothing: whoever has it says how its jobs end. For one session at a time."""

    def __init__(self, name: str) -> None:
        settings = WorkerSettings(using=USING, options=Options(), id=name)
        self.name = name
        self.registry = Registry(threading.Event())
        announcer, apart = Announcer(name=name), SetApart(self.registry)
        self.following = Following(using=USING, send=announcer.send)
        self._admitting = Admitting(using=USING)
        self._claimer = Claimer(settings, self.registry, UnknownTasks())
        self._exchange = Exchange(
            using=USING,
            claimer=self._claimer,
            admitting=self._admitting,
            following=self.following,
            apart=apart,
            locked=LockedRecords(),
        )
        self._concluding = Concluding(
            using=USING, registry=self.registry, apart=apart, following=self.following, announcer=announcer
        )
        self._sent: list[Ending] = []
        self._got = Exchanged([], {})

    @property
    def running(self) -> list[Holding]:
        """What it holds and has not ended."""
        ended = {ending.lease.key for ending in self._sent}
        return [
            holding
            for holding in self.registry.holdings()
            if not holding.fate.ended and holding.lease.key not in ended
        ]

    def hold(self, leases: list[Lease]) -> None:
        """Hold jobs that it has claimed."""
        stopping = threading.Event()
        self.registry.add(
            [Holding(lease, sent_at=uptime(), stopping=stopping, using=USING) for lease in leases]
        )

    def exchange(self, free: int) -> None:
        """End what has ended, and claim so many, in one transaction; not a word of what came of it is heard yet."""
        self._claimer.hint(retold=True)
        self._admitting.hear(blocked_keys(limit=10, using=USING), is_new=True)
        self._sent = self.registry.take_endings()
        self._got = self._exchange.run(self._sent, ClaimSize(free, free))

    def conclude(self) -> None:
        """Hear of it, and let those go on, or cancel them, that wait for jobs which have failed."""
        leases, accepted = self._got.leases, self._got.accepted
        self._concluding.accepted(self._sent, accepted)
        self.hold(leases)
        self._concluding.rest(self._sent, accepted, is_last=False)
        self._sent, self._got = [], Exchanged([], {})
        self.following.cancel()
