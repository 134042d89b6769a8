"""Create `JobStats` rows for the tests of the Tasks page."""

from bisect import bisect_left
from collections.abc import Iterable
from datetime import timedelta
from typing import Any

from django.db.models.functions import Now, TruncMinute

from django_pgqueue.models import JobStats
from django_pgqueue.monitoring.stats import BUCKET_COUNT, DURATION_BOUNDS

SLOW, BUSY = "shop.tasks.render_invoice", "shop.tasks.resize_image"


def record_attempts(
    task: str, ages: Iterable[int], *, seconds: float, count: int = 10, **fields: Any
) -> None:
    """Record `count` attempts that took `seconds` each, for each age in minutes."""
    bucket = get_histogram_bucket_index(seconds)
    values = {
        "queue": "default",
        "done": count,
        "run_seconds": seconds * count,
        "run_max": seconds,
        "run_histogram": [count * (index == bucket) for index in range(BUCKET_COUNT)],
        **fields,
    }
    JobStats.objects.bulk_create(
        JobStats(minute=TruncMinute(Now() - timedelta(minutes=age)), task=task, **values) for age in ages
    )


def record_slow_deploy() -> None:
    """Make SLOW 30 times slower 20 minutes ago, which also reduces its throughput. BUSY uses more worker time."""
    record_attempts(SLOW, range(20, 118), seconds=0.2, count=300)
    record_attempts(SLOW, range(20), seconds=6, count=10)
    record_attempts(BUSY, range(118), seconds=2, count=90, done=81, retried=6, failed=3)


def get_histogram_bucket_index(seconds: float) -> int:
    """Return the zero-based index of the histogram bucket for a duration in seconds."""
    return bisect_left(DURATION_BOUNDS, seconds)
