"""Classify a queue as idle, busy, behind and so on, for `monitoring.overview`."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta

from django.db.models import TextChoices
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from ..conf import Thresholds
from ..text.formatting import format_duration
from .ages import JobWithAge
from .counts import CappedCount
from .queues import QueueStatus, format_job_count
from .stats import RecentQueueStats
from .workers import WorkerHealth, WorkerStatus


class QueueHealth(TextChoices):
    """A one-word summary of a queue's status."""

    IDLE = "idle", gettext_lazy("idle")
    BUSY = "busy", gettext_lazy("busy")
    PAUSED = "paused", gettext_lazy("paused")
    BEHIND = "behind", gettext_lazy("behind")
    STUCK = "stuck", gettext_lazy("stuck")
    UNSERVED = "unserved", gettext_lazy("unserved")
    UNKNOWN = "unknown", gettext_lazy("unknown")


def classify_queue_health(
    queue: QueueStatus,
    *,
    recent_stats: RecentQueueStats,
    workers: Sequence[WorkerStatus],
    thresholds: Thresholds,
    wildcard_status: QueueStatus | None = None,
) -> tuple[QueueHealth, str]:
    """Classify a queue as idle, busy, paused, behind, stuck, unserved (without a worker) or unknown.

    Return the classification and a translated explanation. `recent_stats` must cover at least the last hour.
    `wildcard_status` is the status of the special queue name "*", which records a pause of all queues.
    """
    if queue.is_paused:
        return QueueHealth.PAUSED, _describe_queue_pause(queue, wildcard_status)
    # A job scheduled for later needs no worker yet. A running job already has one, even if it is draining.
    due, due_age = queue.ready + queue.overdue, queue.oldest_due_age or timedelta(0)
    needs_worker = due or queue.expired or queue.blocked
    if needs_worker and not any(worker.serves(queue.name) for worker in workers):
        return QueueHealth.UNSERVED, _describe_queue_without_worker(queue, workers)
    if queue.expired_for is not None and queue.expired_for > thresholds.behind_after:
        return QueueHealth.STUCK, _describe_expired_leases(queue)
    if (
        due
        and due_age > thresholds.stuck_after
        and estimate_time_since_last_claim(queue, recent_stats) > thresholds.stuck_after
        and _can_queue_start_job(queue, workers)
    ):
        return QueueHealth.STUCK, _(
            "the oldest job has been due for %(time)s, and no job was claimed recently"
        ) % {"time": queue.oldest_due_age_label}
    if due and due_age > thresholds.behind_after:
        return QueueHealth.BEHIND, _("the oldest job has been due for %(time)s") % {
            "time": queue.oldest_due_age_label
        }
    if queue.has_count_timed_out:  # The counts are lower bounds, so 0 does not show that the queue is idle.
        return QueueHealth.BUSY if due or queue.running else QueueHealth.UNKNOWN, _("counting timed out")
    if due or queue.running:
        text = _("%(due)s due, %(running)s running")
        if queue.running and any(worker.prefetched for worker in workers if worker.serves(queue.name)):
            text = _("%(due)s due, %(running)s running or prefetched")
        return QueueHealth.BUSY, text % {
            "due": format_job_count([queue], "ready", "overdue"),
            "running": format_job_count([queue], "running"),
        }
    if queue.blocked:
        return QueueHealth.IDLE, _("%(count)s blocked by limits or prerequisites") % {
            "count": format_job_count([queue], "blocked")
        }
    return QueueHealth.IDLE, _("no job is due")


def is_at_concurrency_limit(queue: QueueStatus) -> bool:
    return queue.concurrency is not None and queue.running >= queue.concurrency


def _can_queue_start_job(queue: QueueStatus, workers: Sequence[WorkerStatus]) -> bool:
    """Return whether the queue is below its concurrency limit and a worker can take its jobs."""
    if is_at_concurrency_limit(queue):
        return False
    serving = [worker for worker in workers if worker.serves(queue.name)]
    return any(worker.running + worker.prefetched < worker.concurrency for worker in serving)


def estimate_time_since_last_claim(queue: QueueStatus, recent_stats: RecentQueueStats) -> timedelta:
    """Estimate how long ago a worker last claimed a job from the queue.

    Statistics are stored per minute, so the time is measured from the end of that minute. Return
    `timedelta.max` if there was no recent claim.
    """
    if recent_stats.claimed_at is None:
        return timedelta.max
    return queue.at - recent_stats.claimed_at - timedelta(minutes=1)


def _describe_queue_pause(queue: QueueStatus, wildcard_status: QueueStatus | None) -> str:
    paused_queue, parts = queue, []
    if not queue.has_pause:
        paused_queue, parts = wildcard_status or queue, [_("every queue is paused")]
    parts.append(
        _("by %(who)s") % {"who": paused_queue.paused_by} if paused_queue.paused_by else _("by an operator")
    )
    if paused_queue.paused_at is not None:
        parts.append(_("%(time)s ago") % {"time": format_duration(queue.at - paused_queue.paused_at)})
    if paused_queue.resume_at is not None:
        parts.append(_("for another %(time)s") % {"time": format_duration(paused_queue.resume_at - queue.at)})
    return ", ".join(parts)


def _describe_queue_without_worker(queue: QueueStatus, workers: Sequence[WorkerStatus]) -> str:
    if any(worker.health == WorkerHealth.ALIVE for worker in workers):
        reason = _("no running worker serves this queue")
    elif any(worker.health == WorkerHealth.DRAINING for worker in workers):
        reason = _("every worker is draining")
    else:
        reason = _("no worker is alive")
    due = queue.ready + queue.overdue
    if not due or queue.has_count_timed_out:
        return reason
    text = ngettext(
        "%(reason)s; %(count)s job has been due for %(time)s",
        "%(reason)s; %(count)s jobs are due, the oldest for %(time)s",
        due,
    )
    return text % {
        "reason": reason,
        "count": format_job_count([queue], "ready", "overdue"),
        "time": queue.oldest_due_age_label or format_duration(timedelta(0)),
    }


def _describe_expired_leases(queue: QueueStatus) -> str:
    text = ngettext(
        "the lease of %(count)s job expired %(time)s ago, and no worker has reclaimed it",
        "the leases of %(count)s jobs have expired, the first %(time)s ago, and no worker has reclaimed them",
        queue.expired,
    )
    return text % {
        "count": CappedCount(queue.expired, is_partial=queue.has_count_timed_out),
        "time": format_duration(queue.expired_for or timedelta(0)),
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueOverview:
    """A queue's job counts, recent statistics, workers and health. `reason` explains `health`.

    `longest_running` and `oldest_blocked` are None if the queue has no such job.
    """

    status: QueueStatus
    five_minutes: RecentQueueStats
    hour: RecentQueueStats
    served_by: tuple[str, ...]
    health: QueueHealth
    reason: str
    longest_running: JobWithAge | None = None
    oldest_blocked: JobWithAge | None = None

    @property
    def name(self) -> str:
        """The queue's name."""
        return self.status.name
