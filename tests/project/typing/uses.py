"""Sample code for type checkers, which must report each statement in `invalid_usage` and nothing else."""

from datetime import UTC, datetime, timedelta
from typing import assert_type

from django_pgqueue import (
    Backoff,
    Cron,
    Every,
    JobContext,
    Limit,
    PgTask,
    Rate,
    Step,
    Workflow,
    chain,
    get_workflow,
    group,
    step,
    task,
)

HOUR = timedelta(hours=1)


@task
def add(a: int, b: int = 0) -> int:
    return a + b


@task(queue_name="receipts", max_attempts=8, backoff=Backoff(base=timedelta(seconds=5)), timeout=HOUR)
def send(order_id: int, *, copy: bool = False) -> str:
    return f"{order_id} {copy}"


@task
async def fetch(url: str) -> bytes:
    return url.encode()


@task(takes_context=True, lease=HOUR, fencing="strict")
def report(context: JobContext, day: str) -> list[int]:
    return [context.attempt, len(day)]


@task(takes_context=True)
async def crawl(context: JobContext, depth: int) -> dict[str, int]:
    return {"attempt": context.attempt, "depth": depth}


BANK = Limit("country-{country}", concurrency=2, rate=Rate(10, burst=3))


@task(limit="tenant-{tenant_id}", concurrency=2, rate=Rate(100, per=timedelta(minutes=1)))
def import_orders(tenant_id: int) -> int:
    return tenant_id


@task(limit=BANK, unique_key="{country}-{number}", unique_until="start", on_duplicate="replace", expires=HOUR)
def pay(country: str, number: int) -> None: ...


@task(limit=lambda country: f"bank-{country}", rate=Rate(1), unique_key=lambda country: None)
def ask(country: str) -> None: ...


@task(transactional=True)
def clear() -> None: ...


def mail(order_id: int, *, copy: bool) -> str:
    return f"{order_id} {copy}"


async def download(url: str) -> bytes:
    return url.encode()


def value_of[R](task: PgTask[..., R], job_id: str) -> R:
    return task.get_result(job_id).return_value


async def valid_usage(context: JobContext) -> None:
    add.enqueue(1)
    add.enqueue(1, 2)
    add.enqueue(b=2, a=1)
    await add.aenqueue(1, b=2)
    send.enqueue(42, copy=True)
    clear.enqueue()
    assert_type(add.enqueue(1).return_value, int)
    assert_type((await add.aenqueue(1)).return_value, int)
    assert_type(fetch.enqueue("https://example.org").return_value, bytes)
    assert_type(report.enqueue("2030-01-01").return_value, list[int])
    assert_type(crawl.enqueue(depth=2).return_value, dict[str, int])
    assert_type(send.using(priority=5, queue_name="receipts").enqueue(42).return_value, str)
    send.using(run_after=HOUR, unique_key="receipt-42").enqueue(42)
    send.using(run_after=datetime(2030, 1, 1, tzinfo=UTC)).enqueue(order_id=42)
    report.using(timeout=HOUR, lease=HOUR).enqueue("2030-01-01")
    add.using(backoff=Backoff(base=HOUR), max_attempts=3).enqueue(1)
    assert_type(import_orders.using(limit="tenant-of-anna").enqueue(42).return_value, int)
    pay.using(limit=Limit("one", concurrency=1), unique_until="end", on_duplicate="existing").enqueue(
        "de", 42
    )
    ask.using(expires=HOUR, headers={"tenant": 42, "trace": ["a"]}, unique_key=str.upper).enqueue("de")
    assert_type(add.enqueue_many([(1, 2), (3,), 4])[0].return_value, int)
    assert_type([result.return_value async for result in await add.aenqueue_many([1, 2])], list[int])
    print(add.enqueue_many((number, number) for number in range(10)).ids)  # noqa: T201
    assert_type(add.get_result("1").return_value, int)
    assert_type((await add.aget_result("1")).return_value, int)
    assert_type(value_of(send, "1"), str)
    assert_type(add.call(1, 2), int)
    assert_type(await fetch.acall("https://example.org"), bytes)
    assert_type(context.once("size", len, "text"), int)
    assert_type(context.once("mail", mail, 42, copy=True), str)
    assert_type(context.fence_once("mail", mail, 42, copy=True), str)
    assert_type(await context.aonce("page", download, "https://example.org"), bytes)
    assert_type(await context.aonce("size", len, "text"), int)
    task(schedule=Cron("0 3 * * *", tz="Europe/Berlin", catch_up="all"))(clear.func)
    task(schedule=[Every(HOUR, overlap="skip"), Cron("0 3 * * *", name="nightly", kwargs={"a": 1})])(add.func)
    assert_type(add.s(1, b=2), Step)
    assert_type(add.using(run_after=HOUR).s(1), Step)
    assert_type(step(fetch, "https://example.org"), Step)
    assert_type(chain(add.s(1), group(add.s(2), send.s(42)), clear.s(), run_anyway=True), Workflow)
    assert_type(group(add.s(number) for number in range(10)).then(report.s("2030-01-01")), Workflow)
    assert_type(group(chain(add.s(number), clear.s()) for number in range(10)), Workflow)
    assert_type(group([add.s(1), add.s(2).then(clear.s())]), Workflow)
    assert_type(add.s(1).then(clear.s(), group([add.s(2)]), run_anyway=False), Workflow)
    assert_type(add.s(1).after(add.s(2), clear.s()), Step)
    assert_type(chain(add.s(1)).enqueue(on_failure=clear.s()).workflow_id, int | None)
    assert_type(get_workflow(context.workflow_id).counts["done"], int)
    task(limit=Limit("line", ordered=True))(clear.func)
    print(chain(add.s(1)).enqueue().last.return_value)  # noqa: T201
    print([result.id async for result in await chain(add.s(1)).aenqueue()])  # noqa: T201
    print(context.results, await context.aresults())  # noqa: T201
    tasks: list[PgTask[..., object]] = [add, send, fetch, report, crawl, import_orders, pay, ask, clear]
    assert_type(tasks[0].enqueue(1).return_value, object)


def valid_synchronous_usage(context: JobContext) -> int:
    assert_type(add.enqueue(1).wait(timeout=5).return_value, int)
    with context.complete() as completion:
        completion.result = 1
    with context.fence():
        return 1


async def invalid_usage(context: JobContext) -> None:
    async with context.fence():
        pass
    async with context.complete():
        pass
    add.enqueue(1).wait(timeout="5")
    add.enqueue(1).cancel(forced=True)
    add.enqueue("1")
    send.enqueue()
    report.enqueue("2030-01-01", copy=True)
    send.using(timeout=5).enqueue(42)
    text: str = add.enqueue(1).return_value  # noqa: F841
    task(limit=5)
    task(limit="a", concurrency="2")
    task(rate=5)
    task(unique_until="begin")
    Rate(1, per=60)
    Limit("a", rate=60)
    pay.using(on_duplicate="ignore")
    pay.using(expires=60)
    pay.using(headers="tenant=42")
    task(schedule="0 3 * * *")
    Every(60)
    Cron("0 3 * * *", catch_up="last")
    clear.using(schedule=Every(HOUR))
    add.s("1")
    chain(5)
    add.s(1).after(5)
    chain(add.s(1)).enqueue(on_failure=5)
    task(ordered="tenant")
    group([5])
    chain(add.s(1)).then(add.s(2), run_anyway="go")
    from django_pgqueue import Snoze  # noqa: F401
    from django_pgqueue.contrib.celery import compete  # noqa: F401
    from django_pgqueue.testing import run_job  # noqa: F401
