"""Helpers that run batch workers in the test process and count job starts."""

import random
from typing import Any

from django.core.management import call_command

from django_pgqueue import task
from django_pgqueue.constants import State
from django_pgqueue.models import Job
from testproject.shop.models import Order


def run_worker(*flags: str) -> None:
    call_command("runworker", "--batch", *flags, verbosity=0)


def run_until_all_finished() -> None:
    """Run batch workers until all jobs are finished, making scheduled jobs due immediately."""
    for _ in range(100):
        run_worker()
        if not Job.objects.unfinished().exists():
            return
        Job.objects.filter(state=State.SCHEDULED).update(run_after="2000-01-01T00:00Z")
    raise AssertionError(f"still waiting: {Job.objects.unfinished().values()}")


def record_start(kind: str, key: object) -> int:
    """Record a job start in the database and return the number of starts so far."""
    Order.objects.create(number=f"{random.getrandbits(64):x}", customer=f"{kind}-{key}", amount=1)
    return count_starts(kind, key)


def count_starts(kind: str, key: object) -> int:
    return Order.objects.filter(customer=f"{kind}-{key}").count()


@task
def succeed(value: Any = None) -> Any:
    return value
