"""A run that replays a job's steps and waits computes what one uninterrupted run would have."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest
from asgiref.sync import async_to_sync
from django.db.models.functions import Now

from django_pgqueue import AnswerTimeout, DoNotRetry, operations, send_answer, task
from django_pgqueue.exceptions import JobSuspended
from django_pgqueue.jobs.running import fingerprints
from django_pgqueue.models import Answer, Failure, Job
from django_pgqueue.testing import run_jobs
from tests.integration.processes import notes

pytestmark = pytest.mark.django_db

DAY = timedelta(days=1)
events: list[str] = []


@pytest.fixture(autouse=True)
def forget_events() -> None:
    events.clear()


def record(what):
    events.append(what)
    if notes.FILES.exists():  # In a worker.
        notes.note(what)


def run(**options) -> Job:
    run_jobs(until_idle=True, **options)
    return Job.objects.get()


# Waits in other asyncio tasks


@task(takes_context=True)
def ask(context, key):
    return context.receive_answer(key, timeout=DAY)


async def collect(context, how, keys):
    async def wait(key):
        try:
            return await (ask.acall(key) if how == "acall" else context.areceive_answer(key, timeout=DAY))
        except asyncio.CancelledError:
            record("wait cancelled")
            raise
        finally:
            if key.startswith("closing"):  # As an HTTP client's block does.
                await asyncio.sleep(0.001)
                record("closed")

    match how:
        case "direct":
            return [await wait(key) for key in keys]
        case "gather" | "return_exceptions" | "acall":
            return await asyncio.gather(*map(wait, keys), return_exceptions=how != "gather")
        case "group":
            async with asyncio.TaskGroup() as group:
                children = [group.create_task(wait(key)) for key in keys]
        case "wait" | "first":
            children = [asyncio.create_task(wait(key)) for key in keys]
            await asyncio.wait(children, return_when="ALL_COMPLETED" if how == "wait" else "FIRST_COMPLETED")
            await asyncio.wait(children)
        case "nested":
            (answers,) = await asyncio.gather(collect(context, "return_exceptions", keys))
            record("collected")
            return answers
    return [child.exception() or child.result() for child in children]


async def decide(context, how, keys):
    answers = await collect(context, how, keys)
    record("approved" if answers == ["yes", "yes"] else "declined")
    return answers


@task(takes_context=True)
async def apply(context, how):
    try:
        await decide(context, how, [f"{how}-a", f"{how}-b"])
    except asyncio.CancelledError:
        record("cancelled")
        raise
    finally:
        await asyncio.sleep(0.001)
        record("cleaned up")


@task
def apply_in_call(how):
    apply.call(how)


PLAIN_WAITS = ["direct", "gather", "group"]
CAUGHT_WAITS = ["return_exceptions", "wait", "first", "nested", "acall"]


@pytest.mark.parametrize("applying", [apply, apply_in_call])
@pytest.mark.parametrize("how", PLAIN_WAITS + CAUGHT_WAITS)
def test_task_never_goes_on_without_its_answers(how, applying) -> None:
    applying.enqueue(how)
    assert (run().state, Answer.objects.count()) == ("scheduled", 1 if how == "direct" else 2)
    send_answer(f"{how}-a", "yes")
    assert run().state == "scheduled"
    send_answer(f"{how}-b", "yes")
    assert run().state == "done"
    assert events.count("collected") == (how == "nested")
    assert (events.count("approved"), events.count("declined"), events.count("cleaned up")) == (1, 0, 3)


@pytest.mark.parametrize("how", PLAIN_WAITS)
def test_wait_that_passes_its_suspension_on_cancels_nothing(how) -> None:
    apply.enqueue(how)
    run()
    assert events == ["cleaned up"]


@task(takes_context=True)
async def wait_and_close(context, how):
    try:
        await collect(context, how, ["closing"])
    except asyncio.CancelledError:
        record("cancelled")
        raise


@pytest.mark.parametrize("how", PLAIN_WAITS)
def test_wait_that_passes_its_suspension_on_can_await_its_cleanup(how) -> None:
    wait_and_close.enqueue(how)
    assert (run().state, events) == ("scheduled", ["closed"])


@task(takes_context=True)
def decide_in_own_loop(context, how, runner):
    arguments = (context, how, ["a", "b"])
    return asyncio.run(decide(*arguments)) if runner == "asyncio" else async_to_sync(decide)(*arguments)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("runner", ["asgiref", "asyncio"])
@pytest.mark.parametrize("how", ["direct", "gather", "group", "return_exceptions", "wait", "acall"])
def test_sync_task_with_its_own_event_loop_never_goes_on_without_its_answers(how, runner) -> None:
    decide_in_own_loop.enqueue(how, runner)
    assert (run().state, events) == ("scheduled", [])
    send_answer("a", "yes")
    send_answer("b", "yes")
    assert (run().state, events) == ("done", ["approved"])


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_worker_never_goes_on_without_answers(harness, pool) -> None:
    harness.worker("--pool", pool, "--concurrency", "2", "--lease", "60")
    for kinds in (PLAIN_WAITS, CAUGHT_WAITS):
        assert not harness.notes("cancelled")
        ids = [harness.enqueue(apply.module_path, how) for how in kinds]
        for job_id, how in zip(ids, kinds, strict=True):
            harness.wait_state(job_id, "scheduled")
            send_answer(f"{how}-a", "yes")
            send_answer(f"{how}-b", "yes")
            harness.wait_state(job_id, "done")
    assert (len(harness.notes("approved")), harness.notes("declined")) == (8, [])
    assert not harness.count("django_pgqueue_failure") and "Traceback" not in harness.logs()


@task(takes_context=True)
async def wait_beside_background_wait(context):
    background = asyncio.create_task(context.areceive_answer("b", timeout=DAY))
    try:
        await context.areceive_answer("a", timeout=DAY)
    finally:
        with suppress(JobSuspended):
            await background
        record("cleaned up")


def test_coroutine_that_is_already_suspended_is_not_cancelled() -> None:
    wait_beside_background_wait.enqueue()
    assert (run().state, events) == ("scheduled", ["cleaned up"])


# Repeated names


@task(takes_context=True)
def remind(context, *, is_numbered):
    for number in range(3):
        context.once(f"remind-{number if is_numbered else ''}", record, "reminder")
        context.receive_answer("a", timeout=DAY, default=None)


@task
def remind_in_call(*, is_numbered):
    remind.call(is_numbered=is_numbered)


@pytest.mark.parametrize("reminding", [remind, remind_in_call])
@pytest.mark.parametrize(("is_numbered", "state", "count"), [(True, "done", 3), (False, "failed", 1)])
def test_name_cannot_be_repeated_after_a_wait(reminding, is_numbered, state, count) -> None:
    reminding.enqueue(is_numbered=is_numbered)
    job = run(at=4 * DAY)
    assert (job.state, len(events)) == (state, count)
    assert is_numbered or "before the next wait" in job.failures.get().message


@task(takes_context=True)
def repeat(context, kind, size):
    items = {"list": list, "dict": dict.fromkeys}[kind](range(size))
    return [context.once("count", len, items) for _ in range(2)]


@pytest.mark.parametrize("kind", ["list", "dict"])
@pytest.mark.parametrize(("size", "state"), [(200, "done"), (201, "failed")])
def test_name_can_be_repeated_with_up_to_200_items(kind, size, state) -> None:
    repeat.enqueue(kind, size)
    assert run().state == state


def test_large_arguments_are_not_read(monkeypatch) -> None:
    hashed = []
    monkeypatch.setattr(fingerprints, "_hash", lambda name, data: hashed.append(name) or b"")
    repeat.enqueue("list", 10_000)
    run()
    assert 0 < len(hashed) < 20


@task(takes_context=True, max_attempts=1)
def use_invalid_name(context, code):
    context.once("first", record, "first")
    context.once(f"second{chr(code)}", record, "second")


@pytest.mark.parametrize("code", [0, 0xD800])
def test_name_that_cannot_be_stored_is_refused_before_its_function_runs(code) -> None:
    use_invalid_name.enqueue(code)
    assert "characters that can be stored" in run().failures.get().message
    assert events == ["first"]


# Late answers


@task(takes_context=True)
def offer(context, waits):
    return [context.receive_answer("a", timeout=DAY, default="expired") for _ in range(waits)]


@pytest.mark.parametrize("result", [["expired"], ["expired", "accepted"]])
def test_answer_after_the_deadline_is_late_although_no_worker_has_noticed(result) -> None:
    offer.enqueue(len(result))
    run()
    Answer.objects.update(deadline=Now())
    assert send_answer("a", "accepted") == send_answer("a", "again") == "accepted"
    assert run().result == result


def test_timely_answer_counts_although_the_job_runs_after_the_deadline() -> None:
    offer.enqueue(1)
    run()
    send_answer("a", "accepted")
    Answer.objects.update(deadline=Now())
    assert run().result == ["accepted"]


# Rescuing a job


@task(takes_context=True, max_attempts=2)
def await_payment(context, how):
    context.once("pay", record, "paid")
    context.receive_answer("a", timeout=DAY, default=None)
    try:
        return context.receive_answer("a", timeout=DAY)
    except AnswerTimeout as error:
        match how:
            case "from":
                raise DoNotRetry from error
            case "retried":
                raise ConnectionError from error
            case "group":
                raise ExceptionGroup("As from a TaskGroup", [error]) from None
            case "replaced":
                raise DoNotRetry  # noqa: B904
            case "undone":
                context.once("undo", record, "undone")
        raise


@pytest.mark.parametrize("is_answered_first", [True, False])
@pytest.mark.parametrize("how", ["plain", "from", "retried", "group"])
def test_manual_retry_takes_a_late_answer_or_waits_again(how, is_answered_first) -> None:
    result = await_payment.enqueue(how)
    assert run(at=3 * DAY).state == "failed"
    assert "A manual retry takes a late answer" in Failure.objects.latest("pk").message
    if not is_answered_first:
        operations.retry(result)
        assert run().state == "scheduled"
    send_answer("a", "confirmed")
    operations.retry(result)
    assert (run().result, events) == ("confirmed", ["paid"])


@pytest.mark.parametrize(("how", "reason"), [("undone", "has saved a step"), ("replaced", "raise ... from")])
def test_timeout_that_the_task_has_acted_on_stays_and_the_error_says_why(how, reason) -> None:
    result = await_payment.enqueue(how)
    run(at=3 * DAY)
    send_answer("a", "confirmed")
    for _ in range(2):
        assert reason in Failure.objects.latest("pk").message
        assert operations.retry(result)
        assert run().state == "failed"


@pytest.mark.parametrize("how", ["gather", "group"])
def test_one_retry_rescues_concurrent_waits(how) -> None:
    result = apply.enqueue(how)
    assert run(at=3 * DAY).state == "failed"
    send_answer(f"{how}-a", "yes")
    send_answer(f"{how}-b", "yes")
    operations.retry(result)
    assert (run().state, events.count("approved")) == ("done", 1)


@task(takes_context=True)
def undo_or_give_up(context):
    """The second half stands for a coroutine that the failing run does not get to replay."""
    if events:
        context.once("ask", record, "asked")
        context.receive_answer("fatal", timeout=timedelta(0))
    if context.receive_answer("order", timeout=timedelta(0), default=None) is None:
        context.once("undo", record, "undone")
    context.once("ask", record, "asked")
    context.receive_answer("next", timeout=DAY)


def test_rescue_keeps_a_timeout_on_which_a_step_that_was_not_replayed_depends() -> None:
    undo_or_give_up.enqueue()
    run()
    send_answer("next")
    assert run().state == "failed"
    assert dict(Answer.objects.values_list("key", "timeouts")) == {"fatal": 0, "order": 1, "next": 0}


@task(takes_context=True)
def require_answer(context):
    return context.receive_answer("a", timeout=timedelta(0))


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_job_that_a_worker_has_failed_is_rescued(harness, pool) -> None:
    harness.worker("--pool", pool, "--concurrency", "1", "--lease", "60")
    job_id = harness.enqueue(require_answer.module_path)
    harness.wait_state(job_id, "failed")
    send_answer("a", "confirmed")
    assert operations.retry(job_id)
    assert harness.wait_state(job_id, "done")["result"] == "confirmed"
