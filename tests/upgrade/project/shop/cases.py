"""Jobs that one version sends and another runs. To cover a new stored format, add a case.

A case enqueues its jobs in `queue`. tests/upgrade/expected.py lists what they must record under `label`.
"""

import json
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from time import sleep
from uuid import UUID

import celery
from django.conf import settings
from django.core.mail import EmailMultiAlternatives
from django.db import connection, transaction
from django.test import override_settings

import django_pgqueue
from django_pgqueue import Backoff, Limit, chain, group, operations

from . import tasks

CASES = []
HAS_FORMAT_2 = hasattr(django_pgqueue, "get_workflow")
HAS_FORMAT_3 = hasattr(django_pgqueue, "send_answer")
MOMENT = timedelta(milliseconds=200)


def case(function):
    CASES.append(function)
    return function


def format_2_case(function):
    return case(function) if HAS_FORMAT_2 else function


def send_all(batch, queue):
    """Enqueue every case, with the label "BATCH/CASE". A running worker sees no job before the last is enqueued."""
    with transaction.atomic():
        for function in CASES:
            function(f"{batch}/{function.__name__}", queue)


@case
def arguments_and_headers(label, queue):
    tasks.describe.using(queue_name=queue, priority=7, headers={"tenant": 7}).enqueue(
        label,
        UUID(int=1),
        Decimal("19.90"),
        datetime(2026, 3, 1, 12, 30, tzinfo=UTC),
        date(2026, 3, 1),
        time(12, 30),
        timedelta(minutes=90),
        nested={"names": ["Zoë", None, 1.5, True]},
    )


@case
def django_decorator(label, queue):
    tasks.echo_with_django_decorator.using(queue_name=queue).enqueue(label, "plain")


@case
def async_task(label, queue):
    tasks.echo_async.using(queue_name=queue).enqueue(label, "awaited")


@case
def transactional_task(label, queue):
    tasks.echo_in_transaction.using(queue_name=queue).enqueue(label, "committed")


@case
def bulk(label, queue):
    tasks.echo.using(queue_name=queue).enqueue_many([(label, "item")] * 3)


@case
def sql_insert_with_former_path(label, queue):
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO django_pgqueue_job (task, payload, queue) VALUES (%s, %s, %s)",
            ["shop.tasks.former_echo", json.dumps({"args": [label, "inserted"], "kwargs": {}}), queue],
        )


@case
def delayed(label, queue):
    tasks.echo.using(queue_name=queue, run_after=MOMENT).enqueue(label, "due")


@case
def expired(label, queue):
    tasks.echo.using(queue_name=queue, expires=MOMENT).enqueue(label, "too late")
    sleep(MOMENT.total_seconds())  # The job expires before its transaction commits.


@case
def retry_overrides_and_callback(label, queue):
    tasks.fail.using(
        queue_name=queue,
        max_attempts=2,
        backoff=Backoff(base=MOMENT, cap=MOMENT),
        on_failure=tasks.report_failure.using(queue_name=queue),
    ).enqueue(label)


@case
def timeout_override(label, queue):
    tasks.hang.using(queue_name=queue, max_attempts=1, timeout=timedelta(seconds=1)).enqueue(label)


@case
def concurrency_limit(label, queue):
    # All batches share the printer, so the limit must hold across versions.
    tasks.print_label.using(queue_name=queue).enqueue_many([(label, "hall")] * 3)


@case
def limit_override(label, queue):
    operations.set_limit(f"shop.tasks.meet:{label}", concurrency=2, by="ada")
    tasks.meet.using(queue_name=queue).enqueue_many([label, label])


@case
def unique_key(label, queue):
    for value in ("first", "second"):
        tasks.echo_unique.using(queue_name=queue).enqueue(label, value)


@case
def replaced_duplicate(label, queue):
    for value in ("first", "second"):
        tasks.echo_latest.using(queue_name=queue).enqueue(label, value)


@case
def workflow(label, queue):
    add = tasks.add.using(queue_name=queue)
    branches = group(chain(add.s(10), add.using(run_after=MOMENT).s(100)), add.s(20))
    chain(add.s(1), branches, tasks.collect.using(queue_name=queue).s(label)).enqueue()


@case
def step_that_runs_anyway(label, queue):
    failing = tasks.fail.using(queue_name=queue, max_attempts=1).s(label)
    steps = group(tasks.add.using(queue_name=queue).s(1), failing)
    steps.then(tasks.collect.using(queue_name=queue).s(label), run_anyway=True).enqueue()


@case
def result_after_complete(label, queue):
    first = tasks.return_after_complete.using(queue_name=queue).s(7)
    chain(first, tasks.collect.using(queue_name=queue).s(label)).enqueue()


@case
def returned_step(label, queue):
    chain(
        tasks.grow.using(queue_name=queue).s(queue), tasks.collect.using(queue_name=queue).s(label)
    ).enqueue()


@format_2_case
def dictionary_keys(label, queue):
    tasks.list_keys.using(queue_name=queue).enqueue(label, {2: 0, "a": 0, 1: 0})


@format_2_case
def joined_branches(label, queue):
    add, collect = (each.using(queue_name=queue) for each in (tasks.add, tasks.collect))
    named = add.s(1)
    group(named, chain(add.s(10), collect.s(label).after(named))).enqueue()


@format_2_case
def ordered_key(label, queue):
    for number in range(4):
        ordered = tasks.echo.using(
            queue_name=queue, priority=number, limit=Limit("line:{label}", ordered=True)
        )
        ordered.enqueue(label, number)


@format_2_case
def compensation(label, queue):
    failing = tasks.fail.using(queue_name=queue, max_attempts=1).s(label)
    chain(failing).enqueue(on_failure=tasks.echo.using(queue_name=queue).s(label, "undone"))


@case
def email(label, queue):
    message = EmailMultiAlternatives(
        "Grüße",
        "Your receipt",
        "shop@example.com",
        ["ada@example.com"],
        bcc=["archive@example.com"],
        headers={"X-Label": label},
        alternatives=[("<p>Your receipt</p>", "text/html")],
        attachments=[("receipt.pdf", b"\x00\xff", "application/pdf")],
    )
    backend = settings.TASKS["default"]
    options = {**backend["OPTIONS"], "EMAIL_QUEUE": queue}
    with override_settings(TASKS={"default": {**backend, "OPTIONS": options}}):
        message.send()


@case
def celery_countdown(label, queue):
    tasks.celery_record.apply_async([{"name": "Zoë"}], {"label": label}, queue=queue, countdown=0.2)


@case
def celery_chain(label, queue):
    steps = [tasks.celery_add.s(1, 2), tasks.celery_add.s(10), tasks.celery_record.s(label)]
    celery.chain(step.set(queue=queue) for step in steps).delay()


@case
def celery_chord(label, queue):
    members = [tasks.celery_add.s(number, number).set(queue=queue) for number in (1, 2)]
    celery.chord(members, tasks.celery_record.s(label).set(queue=queue)).delay()


@case
def celery_retry(label, queue):
    tasks.celery_retry.apply_async([label], queue=queue)


@case
def celery_revoked_step(label, queue):
    # The second step has no job yet, so only the stored revocation can stop it.
    steps = [tasks.celery_add.s(1, 2), tasks.celery_record.s(label)]
    celery.chain(step.set(queue=queue) for step in steps).delay().revoke()
