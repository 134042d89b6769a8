"""The writing parts of a worker's loop, a step at a time: between two of them may be a crash, or somebody else."""

from __future__ import annotations

import threading

from django_pgqueue.conf import Options
from django_pgqueue.jobs.lease import ClaimedJob, Lease, uptime
from django_pgqueue.jobs.outcomes import AttemptOutcome
from django_pgqueue.policies.limits import LimitUnblocker, get_blocked_keys
from django_pgqueue.worker.claimer import Claimer, ClaimSize
from django_pgqueue.worker.dispatcher import Dispatcher, DispatchResult
from django_pgqueue.worker.executor import UnknownTasks
from django_pgqueue.worker.leases import LeaseRegistry
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.reporter import Reporter

USING = "default"


class Hands:
    """One worker, which runs nothing: whoever has it says how its jobs end. For one session at a time."""

    def __init__(self, name: str) -> None:
        settings = WorkerSettings(using=USING, options=Options(), id=name)
        self.name = name
        self.registry = LeaseRegistry(threading.Event())
        self._admitting = LimitUnblocker(using=USING)
        self._claimer = Claimer(settings, self.registry, UnknownTasks())
        self.dispatcher = Dispatcher(
            using=USING,
            registry=self.registry,
            claimer=self._claimer,
            limits=self._admitting,
            reporter=Reporter(name=name),
        )
        self._sent: list[AttemptOutcome] = []
        self._got = DispatchResult([], {})

    @property
    def running(self) -> list[ClaimedJob]:
        """What it holds and has not ended."""
        ended = {ending.lease.key for ending in self._sent}
        return [
            holding
            for holding in self.registry.get_jobs()
            if not holding.outcome_flags.decided and holding.lease.key not in ended
        ]

    def hold(self, leases: list[Lease]) -> None:
        """Hold jobs that it has claimed."""
        stopping = threading.Event()
        self.registry.add(
            [ClaimedJob(lease, sent_at=uptime(), stopping=stopping, using=USING) for lease in leases]
        )

    def exchange(self, free: int) -> None:
        """End what has ended, and claim so many, in one transaction; not a word of what came of it is heard yet."""
        self._claimer.notify(settings_changed=True)
        self._admitting.request_unblock(get_blocked_keys(limit=10, using=USING), is_new=True)
        self._sent = self.registry.take_outcomes()
        self._got = self.dispatcher.dispatch(self._sent, ClaimSize(free, free))

    def conclude(self) -> None:
        """Hear of it, and let those go on, or cancel them, that wait for jobs which have failed."""
        leases, accepted = self._got.leases, self._got.accepted
        self.dispatcher.handle_accepted(self._sent, accepted)
        self.hold(leases)
        self.dispatcher.handle_unaccepted(self._sent, accepted, is_stopping=False)
        self._sent, self._got = [], DispatchResult([], {})
        self.dispatcher.cancel_dependents()
