"""Tasks for the parity cases. They record their actions in the database under the name of the case."""

import uuid
from datetime import timedelta
from typing import Any

from asgiref.sync import sync_to_async
from django.db import IntegrityError, connection, transaction
from django.utils import timezone, translation

from django_pgqueue import Backoff, DoNotRetry, JobCancelled, JobContext, Snooze, task
from testproject.shop.models import Order

NO_BACKOFF = Backoff(base=timedelta(0), cap=timedelta(0))


class SampleError(Exception):
    """The error that test tasks raise intentionally."""


def record(case: str, label: object = "") -> None:
    """Store a record for a case."""
    Order.objects.create(number=uuid.uuid4().hex[:20], customer=f"{case}: {label}", amount=1)


def get_records(case: str) -> list[str]:
    """Return a case's records in insertion order."""
    found = Order.objects.filter(customer__startswith=f"{case}: ").order_by("id")
    return [text.removeprefix(f"{case}: ") for text in found.values_list("customer", flat=True)]


def record_start(case: str) -> int:
    """Record a task start and return the number of starts so far."""
    record(case, "start")
    return get_records(case).count("start")


@task
def echo(value: Any = None, *, key: Any = None) -> Any:
    return value if key is None else {"value": value, "key": key}


@task
def write_record(case: str, label: str = "") -> None:
    record(case, label)


@task(max_attempts=3, backoff=NO_BACKOFF)
def fail(case: str) -> None:
    record_start(case)
    raise SampleError("the shop is on fire")


@task(max_attempts=5, backoff=NO_BACKOFF)
def fail_until(case: str, attempt: int) -> int:
    started = record_start(case)
    if started < attempt:
        raise SampleError(f"not at start {started}")
    return started


@task(max_attempts=5, backoff=NO_BACKOFF)
def raise_do_not_retry(case: str) -> None:
    record_start(case)
    raise DoNotRetry("there is no such order")


@task(max_attempts=5, backoff=NO_BACKOFF, no_retry_on=(SampleError,))
def raise_non_retryable(case: str) -> None:
    record_start(case)
    raise SampleError


@task(max_attempts=5, backoff=lambda attempt, error: timedelta(0) if attempt < 2 else None)
def fail_by_policy(case: str) -> None:
    record_start(case)
    raise SampleError


@task(takes_context=True, max_attempts=1)
def snooze(context: JobContext, case: str) -> int:
    if record_start(case) < 3:
        raise Snooze(timedelta(0))
    return context.attempt


@task(max_attempts=1)
def exit_hard(case: str) -> None:
    record(case, "exits")
    raise SystemExit(3)


@task(takes_context=True, max_attempts=5, backoff=NO_BACKOFF)
def cancel_itself(context: JobContext, case: str) -> None:
    record_start(case)
    raise JobCancelled(context.job_id)


@task
def return_non_json_value(kind: str) -> Any:
    return {
        "object": object(),
        "nan": float("nan"),
        "nul": "a\x00b",
        "tuple": (1, (2, 3)),
        "keys": {1: "one"},
    }[kind]


@task(takes_context=True, max_attempts=2, backoff=NO_BACKOFF)
def return_context(context: JobContext, case: str) -> dict[str, Any]:
    context.check()
    record(case, context.idempotency_key)
    if context.attempt == 1:
        raise SampleError
    return {
        "job_id": context.job_id,
        "attempt": context.attempt,
        "is_later_claim": context.generation > 1,
        "lease_lost": context.lease_lost,
        "should_stop": context.should_stop,
    }


@task(takes_context=True, max_attempts=2, backoff=NO_BACKOFF)
def have_effect_once(context: JobContext, case: str) -> Any:
    def send() -> dict[str, Any]:
        record(case, "sent")
        return {"to": ("you", "me")}

    sent = context.once("mail", send)
    if context.attempt == 1:
        raise SampleError
    return sent


@task(takes_context=True, max_attempts=2, backoff=NO_BACKOFF)
async def have_effect_once_async(context: JobContext, case: str) -> Any:
    async def send(to: str) -> str:
        await Order.objects.acreate(number=uuid.uuid4().hex[:20], customer=f"{case}: sent", amount=1)
        return to

    sent = await context.aonce("mail", send, "you")
    if context.attempt == 1:
        raise SampleError
    return sent


@task(takes_context=True, max_attempts=1)
def have_effect_in_transaction(context: JobContext, case: str) -> None:
    with transaction.atomic():
        context.once("mail", record, case, "sent")


@task(takes_context=True, max_attempts=2, backoff=NO_BACKOFF)
def write_fenced(context: JobContext, case: str) -> None:
    with context.fence():
        record(case, f"fenced {context.attempt}")
        if context.attempt == 1:
            raise SampleError


@task(takes_context=True)
async def write_fenced_async(context: JobContext, case: str) -> str:
    def write() -> None:
        with context.fence():
            Order.objects.create(number=uuid.uuid4().hex[:20], customer=f"{case}: fenced", amount=1)
        with context.complete("by itself"):
            Order.objects.create(number=uuid.uuid4().hex[:20], customer=f"{case}: completed", amount=1)

    await sync_to_async(write)()
    return "not kept"


@task(takes_context=True, max_attempts=3, backoff=NO_BACKOFF)
def complete(context: JobContext, case: str, then: str = "") -> str:
    with context.complete() as completion:
        record(case, "completed")
        completion.result = {"by": "itself"}
    if then == "raise":
        raise SampleError
    if then == "write":
        with context.fence():
            record(case, "too late")
    if then == "once":
        context.once("late", record, case, "too late")
    return "not kept"


@task(takes_context=True, max_attempts=2, backoff=NO_BACKOFF)
def complete_on_retry(context: JobContext, case: str) -> None:
    with context.complete(context.attempt):
        record(case, f"attempt {context.attempt}")
        if context.attempt == 1:
            raise SampleError


@task(takes_context=True, max_attempts=1)
def complete_in_transaction(context: JobContext, case: str) -> None:
    with transaction.atomic(), context.complete():
        record(case, "completed")


@task(transactional=True, max_attempts=2, backoff=NO_BACKOFF, takes_context=True)
def charge(context: JobContext, case: str) -> str:
    record(case, f"charged {context.attempt}")
    if context.attempt == 1:
        raise SampleError
    return "charged"


@task(max_attempts=1)
def register_commit_callbacks(case: str) -> None:
    with transaction.atomic():
        transaction.on_commit(lambda: record(case, "after the commit"))
        record(case, "before the commit")
    record(case, "and on")
    try:
        with transaction.atomic():
            transaction.on_commit(lambda: record(case, "never"))
            raise SampleError
    except SampleError:
        record(case, "rolled back")


@task(max_attempts=1)
def catch_integrity_error(case: str) -> str:
    number = uuid.uuid4().hex[:20]
    Order.objects.create(number=number, customer=f"{case}: first", amount=1)
    try:
        Order.objects.create(number=number, customer=f"{case}: second", amount=1)
    except IntegrityError:
        record(case, "refused")
    return "on it goes"


@task(max_attempts=1)
def leave_transaction_open(case: str) -> None:
    record(case, "kept")
    transaction.set_autocommit(False)
    record(case, "in no transaction that was committed")


@task(max_attempts=1)
def fail_in_sql(case: str) -> None:
    record(case, "before")
    with connection.cursor() as cursor:
        cursor.execute("SELECT nothing FROM nowhere")


@task
def enqueue_others(case: str) -> list[str]:
    results = [write_record.enqueue(case, "child")]
    with transaction.atomic():
        results.append(write_record.enqueue(case, "committed child"))
    try:
        with transaction.atomic():
            write_record.enqueue(case, "lost child")
            raise SampleError
    except SampleError:
        record(case, "parent")
    return [result.id for result in results]


@task(takes_context=True)
def enqueue_and_cancel(context: JobContext, case: str) -> list[str]:
    with transaction.atomic():
        child = write_record.enqueue(case, "child")
        child.refresh()
        reply = child.cancel()
    return [child.id, str(reply), str(child.cancel())]


@task
def enqueue_twice(case: str) -> bool:
    child = write_record.using(unique_key=f"{case} key")
    return child.enqueue(case, "child").id == child.enqueue(case, "child").id


@task
async def enqueue_async(case: str) -> str:
    result = await write_record.aenqueue(case, "child")
    return result.id


@task
def set_language() -> str:
    before = translation.get_language()
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    return f"{before} {timezone.get_current_timezone_name()}"
