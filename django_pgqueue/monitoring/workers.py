"""Query and describe the registered workers, for `operations` and the admin."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, cast

from django.db.models import F, TextChoices
from django.db.models.functions import Now
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from .. import conf
from ..constants import ALL_QUEUES
from ..db.sql import fetch_all
from ..models import Worker
from ..text.formatting import attach_units, format_number
from .queues import QueueStatus, format_job_count

MAX_LISTED_WORKERS = 500
# A worker's memory is high from this percentage of its --max-memory.
HIGH_MEMORY_PERCENT = 80


class WorkerHealth(TextChoices):
    """Whether a worker is alive, draining (shutting down gracefully) or presumed dead.

    The value is based on the worker's last heartbeat and is only for monitoring. Leases decide who owns a
    job.
    """

    ALIVE = "alive", gettext_lazy("alive")
    DRAINING = "draining", gettext_lazy("draining")
    DEAD = "dead", gettext_lazy("dead")


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerStatus:
    """The status of a worker process, as of its last heartbeat.

    Attributes:
        id: The worker ID.
        host: The host name.
        pid: The process ID.
        queues: The queues that the worker serves. `*` means all queues except those in `excluded`.
        excluded: The queues that the worker skips.
        concurrency: The number of jobs that the worker can run at the same time.
        running: The number of jobs that occupy a slot.
        started_at: When the worker started.
        seen_at: When the worker last reported its status.
        health: `alive`, `draining` or `dead`.
        drain_requested_at: When a graceful shutdown was requested, or None.
        prefetched: The number of claimed jobs that wait for a slot.
        pool: `threads` or `processes`.
        version: The version of this package that the worker runs.
        memory_mb: The memory of the worker and the children of its process pool. Shared pages count once.
        child_memory_mb: The resident memory of the largest child, or None if the worker has no children.
        max_memory_mb: The worker's `--max-memory`, or None. A process pool applies it to each child.
    """

    id: str
    host: str
    pid: int
    queues: tuple[str, ...]
    excluded: tuple[str, ...]
    concurrency: int
    running: int
    started_at: datetime
    seen_at: datetime
    health: WorkerHealth
    drain_requested_at: datetime | None = None
    prefetched: int = 0
    pool: str = ""
    version: str = ""
    memory_mb: int | None = None
    child_memory_mb: int | None = None
    max_memory_mb: int | None = None

    @property
    def is_drain_pending(self) -> bool:
        """Whether the worker has been asked to shut down gracefully but has not started to do so."""
        return self.drain_requested_at is not None and self.health != WorkerHealth.DRAINING

    @property
    def queues_label(self) -> str:
        """A translated description of the queues that the worker serves, such as "all queues except media"."""
        return describe_served_queues(self.queues, self.excluded)

    @property
    def state_label(self) -> str:
        """The translated `health`, or "drain requested" until a live worker has received that request."""
        is_pending = self.is_drain_pending and self.health == WorkerHealth.ALIVE
        return _("drain requested") if is_pending else str(self.health.label)

    @property
    def jobs_label(self) -> str:
        """A translated text such as "8 running, 6 prefetched". Empty if the worker is dead."""
        is_dead = self.health == WorkerHealth.DEAD
        return "" if is_dead else describe_claimed_jobs(format_number(self.running), self.prefetched)

    @property
    def pool_label(self) -> str:
        """A translated description of the pool's kind and size, such as "8 threads"."""
        if self.pool == "processes":
            text = ngettext("%(count)s process", "%(count)s processes", self.concurrency)
        else:
            text = ngettext("%(count)s thread", "%(count)s threads", self.concurrency)
        return attach_units(text % {"count": format_number(self.concurrency)})

    @property
    def memory_percent(self) -> int | None:
        """The percentage of `max_memory_mb` that the worker, or its largest child, uses. None without a limit."""
        used = self.child_memory_mb if self.pool == "processes" else self.memory_mb
        return 100 * used // self.max_memory_mb if used is not None and self.max_memory_mb else None

    @property
    def is_memory_high(self) -> bool:
        """Whether `memory_percent` is at least 80."""
        return (self.memory_percent or 0) >= HIGH_MEMORY_PERCENT

    @property
    def memory_label(self) -> str:
        """A translated text such as "412 of 500 MB" or "900 MB, largest child 412 of 500 MB"."""
        if self.memory_mb is None:
            return ""
        used, limit = format_number(self.memory_mb), format_number(self.max_memory_mb or 0)
        total = _("%(used)s MB") % {"used": used}
        limited = _("%(used)s MB") if self.memory_percent is None else _("%(used)s of %(limit)s MB")
        if self.child_memory_mb is None:
            return attach_units(limited % {"used": used, "limit": limit})
        child = limited % {"used": format_number(self.child_memory_mb), "limit": limit}
        return attach_units(_("%(total)s, largest child %(child)s") % {"total": total, "child": child})

    def serves(self, queue: str) -> bool:
        """Check whether this worker claims jobs from a queue.

        Args:
            queue: The queue name.

        Returns:
            True if the worker is alive, is not draining, and is configured for the queue.
        """
        is_selected = queue in self.queues or ALL_QUEUES in self.queues or not self.queues
        return is_selected and queue not in self.excluded and self.health == WorkerHealth.ALIVE


def describe_claimed_jobs(running: str, prefetched: int) -> str:
    """Return a translated text such as "8 running, 6 prefetched", or "8 running" if no job is prefetched."""
    text = _("%(running)s running, %(prefetched)s prefetched") if prefetched else _("%(running)s running")
    return attach_units(text % {"running": running, "prefetched": format_number(prefetched)})


def split_running_count(statuses: Sequence[QueueStatus], workers: Iterable[WorkerStatus]) -> tuple[str, int]:
    """Split the jobs in the running state into a formatted count of started jobs and the number of prefetched jobs.

    A job's row does not show whether the job has started. The second number therefore comes from the workers' last
    heartbeats, which do not distinguish queues, so it is exact only if `statuses` covers all queues.
    """
    claimed = sum(status.running for status in statuses)
    prefetched = min(claimed, sum(each.prefetched for each in workers if each.health != WorkerHealth.DEAD))
    return format_job_count(statuses, "running", minus=prefetched), prefetched


def describe_served_queues(queues: Sequence[str], excluded: Sequence[str]) -> str:
    """Return a translated description of a worker's queues, taking its excluded queues into account."""
    if queues and ALL_QUEUES not in queues:
        return ", ".join(str(name) for name in queues if name not in excluded)
    if excluded:
        return _("all queues except %(queues)s") % {"queues": ", ".join(map(str, excluded))}
    return _("all queues")


def classify_worker_health(*, unseen_for: timedelta, draining: bool) -> WorkerHealth:
    """Classify a worker as alive, draining or dead from the time since its last heartbeat.

    Compute `unseen_for` in the database. Without USE_TZ, Python's datetimes are ambiguous when daylight
    saving time ends.
    """
    if unseen_for > get_dead_worker_timeout():
        return WorkerHealth.DEAD
    return WorkerHealth.DRAINING if draining else WorkerHealth.ALIVE


def get_dead_worker_timeout() -> timedelta:
    """Return the time without a heartbeat after which a worker is considered dead.

    This is the longest lease in TASKS, and at least the default lease.
    """
    return max(
        options.lease for options in (conf.Options(), *dict(conf.iter_valid_backend_options()).values())
    )


# An annotation for Worker querysets, which `build_worker_status()` needs.
UNSEEN_FOR = Now() - F("seen_at")


if TYPE_CHECKING:

    class WorkerWithAge(Worker):
        """A worker that is annotated with `UNSEEN_FOR`."""

        unseen_for: timedelta


def fetch_workers(worker_id: str | None = None, *, using: str) -> list[WorkerStatus]:
    """Return the status of registered workers, most recently seen first.

    Pass `worker_id` to select one worker. At most MAX_LISTED_WORKERS are returned.
    """
    workers = Worker.objects.using(using).annotate(unseen_for=UNSEEN_FOR).order_by("-seen_at", "pk")
    if worker_id is not None:
        workers = workers.filter(pk=worker_id)
    return [build_worker_status(cast("WorkerWithAge", worker)) for worker in workers[:MAX_LISTED_WORKERS]]


def build_worker_status(worker: WorkerWithAge) -> WorkerStatus:
    """Return the status of a `Worker` that is annotated with `unseen_for`."""
    values = {name: getattr(worker, name) for name in WorkerStatus.__dataclass_fields__ if name != "health"}
    values |= {"queues": tuple(worker.queues or ()), "excluded": tuple(worker.excluded or ())}
    health = classify_worker_health(unseen_for=worker.unseen_for, draining=worker.draining)
    return WorkerStatus(**values, health=health)


# Check whether any of the workers still owns a job. Reads pgqueue_job_running. With EXISTS, the planner could scan the
# table in the hope of an early match.
WORKERS_OWN_JOBS = """
    SELECT count(*) > 0 FROM django_pgqueue_job
    WHERE state = 'running' AND worker_ids[cardinality(worker_ids)] = ANY (%(workers)s)
"""


def is_any_job_owned_by_dead_worker(workers: Iterable[WorkerStatus], *, using: str) -> bool:
    """Return whether a dead worker still owns a running job."""
    dead = [worker.id for worker in workers if worker.health == WorkerHealth.DEAD]
    if not dead:
        return False
    [(owns_jobs,)] = fetch_all(WORKERS_OWN_JOBS, {"workers": dead}, using)
    return bool(owns_jobs)
