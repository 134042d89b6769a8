"""The tasks of `benchmarks.sharing`, and the functions that it calls in a subprocess to enqueue their jobs."""

import os
import random
import time
from datetime import timedelta
from pathlib import Path

from django_pgqueue import Rate, task
from django_pgqueue.models import Job, LimitState

from . import jobs
from .records import read_records


def record_and_sleep(value, milliseconds):
    jobs.record_time(value)
    time.sleep(milliseconds / 1000)


@task
def unlimited(value, milliseconds):
    record_and_sleep(value, milliseconds)


@task(rate=Rate(14))
def rate_14(value, milliseconds):
    record_and_sleep(value, milliseconds)


@task(rate=Rate(100))
def rate_100(value, milliseconds):
    record_and_sleep(value, milliseconds)


@task(limit="{key}", rate=Rate(1, per=timedelta(days=1)))
def daily(value, key):
    record_and_sleep(value, 0)


def fill(*backlogs):
    """Enqueue each backlog, given as "task,queue,milliseconds,count". Its jobs record the backlog's index."""
    for index, backlog in enumerate(backlogs):
        name, queue, milliseconds, count = backlog.split(",")
        globals()[name].using(queue_name=queue).enqueue_many([(index, int(milliseconds))] * int(count))


def block_keys(count):
    """Leave this many limit keys with a blocked job and no token."""
    daily.enqueue_many((0, f"waiting-{number}") for number in range(int(count)))
    LimitState.objects.bulk_create(
        LimitState(key=job.limit_key, rate=job.limit_rate, burst=job.limit_burst, tokens=0)
        for job in Job.objects.all()
    )


def enqueue_for_new_keys(count):
    """Enqueue jobs that record when they were enqueued. A pair's second job has the value's sign reversed."""
    records = Path(os.environ["BENCHMARK_RECORDS"])

    def wait_for_starts(total):
        while len(read_records(records)) < total:
            time.sleep(0.02)
        time.sleep(random.uniform(0.2, 0.4))

    daily.enqueue(0, "warm-up")
    wait_for_starts(1)
    for number in range(int(count)):
        daily.enqueue_many([(time.time(), f"many-{number}")])
        wait_for_starts(3 * number + 2)
        daily.enqueue(0, f"first-{number}")
        daily.enqueue(-time.time(), f"second-{number}")  # The throttle drops this job's notification.
        wait_for_starts(3 * number + 4)
