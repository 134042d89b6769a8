"""The jobs of `scaling` and `large_values`. A *held* job is scheduled, until the benchmark makes it ready."""

import os
import time
from datetime import timedelta
from pathlib import Path
from statistics import median

from django.core.mail import EmailMessage, send_mass_mail
from django.db import connection, transaction
from django.utils import timezone

from benchmarks import sharing_jobs
from django_pgqueue import Backoff, Snooze, chain, task
from django_pgqueue.models import Job

DAY = timedelta(days=1)
SHORT_DELAY = timedelta(milliseconds=10)
DUE_FILE = Path(os.environ.get("BENCHMARK_RECORDS", "records"))
block_keys = sharing_jobs.block_keys


@task
def nothing(): ...


@task
def receive_text(text): ...


@task
def return_text(size):
    return "x" * size


@task
def return_dictionaries(count):
    return [{"id": number, "name": "x"} for number in range(count)]


def enqueue_large_values(task_name, size, count):
    argument = "x" * int(size) if task_name == "receive_text" else int(size)
    for _ in range(int(count)):
        globals()[task_name].enqueue(argument)


def time_direct_emails(count):
    """Return the CPU seconds for sending emails without the queue, each on its own connection."""
    for size in (1, int(count)):
        started_at = time.process_time()
        for _ in range(size):
            EmailMessage("Hello", "Text", to=["ada@example.com"]).send(using="smtp")
    return time.process_time() - started_at


@transaction.atomic
def hold_emails(count):
    send_mass_mail([("Hello", "Text", None, ["ada@example.com"])] * int(count))
    Job.objects.filter(state="ready").update(state="scheduled", run_after=timezone.now() + DAY)


def hold_empty_jobs(count, queues):
    nothing.using(run_after=DAY).enqueue_many([()] * int(count))
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE django_pgqueue_job SET queue = 'queue-' || mod(id, %s) WHERE state = 'scheduled'",
            [int(queues)],
        )


def enqueue_each_second(seconds):
    for number in range(int(seconds)):
        sharing_jobs.daily.enqueue(0, f"waiting-{number}")
        time.sleep(1)


@transaction.atomic
def add_waiting_workflows(count):
    for _ in range(int(count)):
        chain(nothing.using(run_after=DAY).s(), nothing.s(), nothing.s()).enqueue()


@transaction.atomic
def add_failed_steps(count):
    """Add chains of ten steps whose last step has failed. The others are older than the retention of done jobs."""
    for _ in range(int(count) // 10):
        chain(*[nothing.s()] * 10).enqueue()
    at = timezone.now() - 2 * DAY
    Job.objects.update(state="done", awaits_prerequisites=None, enqueued_at=at, finished_at=at)
    Job.objects.filter(has_dependents=None).update(state="failed")


@task(takes_context=True, backoff=Backoff(base=SHORT_DELAY, jitter=0))
def measure_lateness(context, kind, due_at=None):
    """Return the milliseconds by which the run after a short delay, snooze or retry is late."""
    started_at = time.time()
    if due_at is None:
        if context.generation == 1:
            DUE_FILE.write_text(str(time.time() + SHORT_DELAY.total_seconds()))
            raise Snooze(SHORT_DELAY) if kind == "snooze" else ConnectionError
        due_at = float(DUE_FILE.read_text())
    return (started_at - due_at) * 1000


def time_lateness(kind, samples):
    def run():
        time.sleep(0.5)
        if kind == "delay":
            due_at = timezone.now() + SHORT_DELAY
            result = measure_lateness.using(run_after=due_at).enqueue(kind, due_at.timestamp())
        else:
            result = measure_lateness.enqueue(kind)
        time.sleep(0.1)
        return result.wait(60).return_value

    return median(run() for _ in range(int(samples)))
