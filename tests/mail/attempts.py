"""Run an email job without waiting for its backoff."""

from datetime import timedelta

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs


def run_attempts(count: int = 6) -> str:
    """Run up to `count` attempts of the only job, and return its state."""
    for _ in range(count):
        run_jobs(at=timedelta(hours=1))
    return Job.objects.get().state
