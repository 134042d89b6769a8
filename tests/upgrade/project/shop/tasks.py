"""The site's tasks. Each records what it saw under `label`, which names the case that enqueued the job."""

import time
from datetime import timedelta

from asgiref.sync import sync_to_async
from celery import shared_task
from django.db import connection
from django.tasks import task as django_task

from django_pgqueue import Backoff, Cron, DoNotRetry, JobTimeout, Limit, Rate, operations, task

from .models import Record, record

DAY = timedelta(days=1)
AFTER_A_DAY = Backoff(base=DAY, cap=DAY)


def wait_until(context, condition):
    while not condition():
        context.check()
        time.sleep(0.02)


@task(aliases=["shop.tasks.former_echo"])
def echo(label, value):
    record(label, value)
    return value


@django_task
def echo_with_django_decorator(label, value):
    record(label, value)


@task
async def echo_async(label, value):
    await sync_to_async(record)(label, value)


@task(transactional=True)
def echo_in_transaction(label, value):
    record(label, value)


@task(takes_context=True)
def describe(context, label, *args, **kwargs):
    values = [f"{type(value).__name__} {value}" for value in args]
    record(label, {"args": values, "kwargs": kwargs, "headers": dict(context.headers)})


@task
def list_keys(label, dictionary):
    record(label, [repr(key) for key in dictionary])


# Failures and retries


@task(takes_context=True, backoff=AFTER_A_DAY)
def fail(context, label):
    record(label, f"attempt {context.attempt}")
    raise ValueError("The card was declined.")


@task
def report_failure(job_id):
    result = fail.get_result(job_id)
    record(result.args[0], f"callback after {len(result.errors)} errors")


@task(takes_context=True)
def hang(context, label):
    try:
        wait_until(context, lambda: False)
    except JobTimeout:
        record(label, "timed out")
        raise


@task(takes_context=True, backoff=AFTER_A_DAY)
def pay(context, label, first_ending):
    """Record the idempotency key and a once() value. Only the first run ends as `first_ending` says."""
    is_first_run = not Record.objects.filter(label=label).exists()
    charge = context.once("charge", lambda: {"id": "ch_ü1", "made_by_first_run": is_first_run})
    record(label, {"key": context.idempotency_key, "charge": charge})
    if is_first_run:
        match first_ending:
            case "retry":
                raise ConnectionError("The warehouse is closed.")
            case "fail":
                raise DoNotRetry("The address is unknown.")
            case "hang":
                context.progress(0.5, "Packing the parcel")
                wait_until(context, lambda: False)
            case "lose lease":
                operations.revoke_lease(context.job_id, generation=context.generation, by="ada")
    with context.complete(result="shipped"):
        record(label, "shipped")


# Limits and unique keys


@task(limit=Limit("printer:{printer}", concurrency=1))
def print_label(label, printer):
    """Record whether the job had the printer to itself."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_try_advisory_xact_lock(7, hashtext(%s)), pg_sleep(0.1)", [printer])
        record(label, "alone" if cursor.fetchone()[0] else "overlapped")


@task(takes_context=True, limit="{label}", concurrency=1, timeout=timedelta(seconds=20), max_attempts=1)
def meet(context, label):
    """Wait for a second job, which only an override of the limit allows to start."""
    record(label, "arrived")
    wait_until(context, lambda: Record.objects.filter(label=label).count() >= 2)
    record(label, "met")


@task(rate=Rate(1, per=DAY))
def echo_daily(label, value):
    record(label, value)


@task(unique_key="{label}")
def echo_unique(label, value):
    record(label, value)


@task(unique_key="{label}", on_duplicate="replace")
def echo_latest(label, value):
    record(label, value)


# Workflows and schedules


@task(takes_context=True)
def add(context, number):
    return number + sum(context.results)


@task(takes_context=True)
def collect(context, label):
    record(label, list(context.results))


@task(takes_context=True)
def return_after_complete(context, value):
    with context.complete():
        pass
    return value


@task
def grow(queue):
    return add.using(queue_name=queue).s(5)


@task(
    takes_context=True,
    schedule=[
        Cron("0 0 1 1 *", name="declared", kwargs={"label": "declared_schedule"}),
        Cron("0 0 1 1 *", name="disabled", kwargs={"label": "disabled_schedule"}),
    ],
)
def report_occurrence(context, label):
    record(label, context.scheduled_for.isoformat())


# Celery


@shared_task
def celery_add(first, second):
    return first + second


@shared_task
def celery_record(value, label):
    record(label, value)


@shared_task(bind=True)
def celery_retry(self, label, **retry_options):
    record(label, f"{self.request.retries} retries")
    if not self.request.retries:
        raise self.retry(countdown=0, **retry_options)


# Answers, which the first two releases lack


@task(takes_context=True)
def wait_for_answer(context, key, *timeouts):
    """Wait for each of these numbers of seconds in turn, after a step, until there is an answer."""
    for number, seconds in enumerate(timeouts):
        context.once(f"ask-{number}", record, key, "asked")
        if answer := context.receive_answer(key, timeout=timedelta(seconds=seconds), default=None):
            break
    record(key, answer or "timeout")


@task(takes_context=True)
def require_answer(context, key):
    context.once("ask", record, key, "asked")
    record(key, context.receive_answer(key, timeout=timedelta(0)))
