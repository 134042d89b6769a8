"""The jobs of `scaling` and `large_values`. A *held* job is scheduled, until the benchmark makes it ready."""

import time
from datetime import timedelta

from django.core.mail import EmailMessage, send_mass_mail
from django.db import connection, transaction
from django.utils import timezone

from benchmarks import sharing_jobs
from django_pgqueue import task
from django_pgqueue.models import Job

DAY = timedelta(days=1)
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
