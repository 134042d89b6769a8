"""The writing parts of a worker's loop, a step at a time: between two of them may be a crash, or somebody else."""

from __future__ import annotations

import threading

from django_pgqueue.conf import Options
from django_pgqueue.jobs.lease import Holding, Lease, uptime
from django_pgqueue.jobs.outcomes import Ending
from django_pgqueue.policies.limits import Admitting, blocked_keys
from django_pgqueue.policies.workflows import Following
from django_pgqueue.worker.claimer import Claimer, ClaimSize
from django_pgqueue.worker.dispatcher import Concluding, Exchange, Exchanged, LockedRecords, SetApart
from django_pgqueue.worker.executor import UnknownTasks
from django_pgqueue.worker.leases import Registry
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.reporter import Announcer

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
