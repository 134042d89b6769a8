"""Tests for the test helpers under a clock that is mocked with freezegun or time-machine."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import freezegun
import psycopg
import pytest
import time_machine
from asgiref.sync import async_to_sync, sync_to_async
from django.core.management import call_command
from django.db import connection
from django.utils import timezone
from django.utils.version import get_version_tuple

from django_pgqueue import Backoff, Rate, Snooze, chain, operations, task
from django_pgqueue.models import Job
from django_pgqueue.testing import arun_jobs, assert_enqueued, assert_idempotent, run_jobs
from testproject.shop.models import Order

pytestmark = pytest.mark.django_db
HOUR, DAY = timedelta(hours=1), timedelta(days=1)
PAST, FUTURE = datetime(2001, 2, 3, tzinfo=UTC), datetime(2101, 2, 3, tzinfo=UTC)
Move = Callable[[timedelta], object]
moves: list[Move] = []


@contextmanager
def mock_clock(library: str, start: datetime, tick: bool) -> Iterator[Move]:
    if library == "freezegun":
        with freezegun.freeze_time(start, tick=tick, real_asyncio=True) as frozen:
            yield lambda delta: frozen.move_to(datetime.now(UTC) + delta)
    else:
        with time_machine.travel(start, tick=tick) as traveller:
            yield traveller.shift


@pytest.fixture(
    params=[
        ("freezegun", PAST, False),
        ("freezegun", FUTURE, True),
        ("time-machine", PAST, True),
        ("time-machine", FUTURE, False),
    ],
    ids=lambda param: f"{param[0]}-{param[1].year}",
)
def move(request: pytest.FixtureRequest, db: None) -> Iterator[Move]:
    with mock_clock(*request.param) as move_clock:
        moves[:] = [move_clock]
        yield move_clock


@task
def noop(number: int = 0) -> None: ...


@task(timeout=timedelta(minutes=1))
async def sleeps() -> None:
    await asyncio.sleep(0.001)


@task(max_attempts=2, backoff=Backoff(base=DAY, cap=DAY))
def fails() -> None:
    raise ValueError


@task
def snoozes() -> None:
    raise Snooze(DAY)


@task(rate=Rate(1, per=DAY))
def daily() -> None: ...


@task(concurrency=1)
def exclusive() -> None: ...


@task(transactional=True)
def creates_order() -> None:
    Order.objects.create(number="1", amount=1)


@task(transactional=True)
def enqueues_jobs() -> None:
    noop.enqueue()
    noop.using(run_after=DAY).enqueue()


@task(takes_context=True)
async def enqueues_job_async(context: Any) -> None:
    def complete() -> None:
        with context.complete():
            noop.enqueue()

    await sync_to_async(complete)()


@task(takes_context=True)
def moves_clock(context: Any) -> None:
    moves[0](DAY)
    with context.complete():
        pass


def assert_due_tomorrow(move: Move, count: int = 1) -> None:
    assert not run_jobs()
    move(23 * HOUR)
    assert not run_jobs()
    move(HOUR)
    assert len(run_jobs()) == count


@pytest.mark.parametrize("as_datetime", [False, True])
def test_delayed_jobs_wait_until_the_clock_moves(move: Move, as_datetime: bool) -> None:
    move(5 * DAY)
    delayed = noop.using(run_after=timezone.now() + DAY if as_datetime else DAY)
    delayed.enqueue()
    delayed.enqueue_many([1, 2])
    delayed.using(unique_key="key").enqueue_many([3])
    assert_enqueued(noop.using(run_after=DAY))
    assert_due_tomorrow(move, 4)


def test_jobs_without_a_delay_run(move: Move) -> None:
    for each in (noop, sleeps, daily, exclusive, creates_order, moves_clock):
        each.enqueue()
    noop.enqueue_many([1, 2])
    chain(noop.s(), noop.s()).enqueue()
    attempts = run_jobs()
    assert len(attempts.done) == len(attempts) == 10


def test_retry_waits_for_its_backoff(move: Move) -> None:
    fails.enqueue()
    (attempt,) = run_jobs()
    assert attempt.delay is not None
    move(attempt.delay - HOUR)
    assert not run_jobs()
    move(HOUR)
    assert run_jobs().failed


def test_snoozed_job_waits(move: Move) -> None:
    snoozes.enqueue()
    assert run_jobs().snoozed
    assert_due_tomorrow(move)


def test_rate_limit_refills_when_the_clock_moves(move: Move) -> None:
    daily.enqueue_many([(), ()])
    assert len(run_jobs()) == 1
    assert_due_tomorrow(move)


def test_job_expires_when_the_clock_moves(move: Move) -> None:
    noop.using(expires=HOUR).enqueue(1)
    noop.using(expires=DAY).enqueue(3)
    move(2 * HOUR)
    assert [attempt.args for attempt in run_jobs()] == [[3]]
    assert Job.objects.filter(state="cancelled").count() == 1


def test_debounced_job_waits_from_the_last_enqueue(move: Move) -> None:
    debounced = noop.using(unique_key="key", on_duplicate="replace", run_after=DAY)
    debounced.enqueue()
    move(12 * HOUR)
    debounced.enqueue()
    assert_due_tomorrow(move)


@pytest.mark.slow
def test_workflow_step_waits_for_its_delay(move: Move) -> None:
    chain(noop.s(), noop.using(run_after=DAY).s(), noop.s()).enqueue()
    assert len(run_jobs()) == 1
    assert_due_tomorrow(move, 2)


def test_paused_queue_resumes_when_the_clock_moves(move: Move) -> None:
    operations.pause_queue("default", until=DAY)
    noop.enqueue()
    assert_due_tomorrow(move)


@pytest.mark.parametrize("as_datetime", [False, True])
def test_at_counts_from_the_mocked_time(move: Move, as_datetime: bool) -> None:
    noop.using(run_after=DAY).enqueue()
    assert not run_jobs(at=timezone.now() + HOUR if as_datetime else HOUR)
    assert run_jobs(at=timezone.now() + DAY if as_datetime else DAY).done


def test_async_helpers_follow_the_clock(move: Move) -> None:
    async def scenario() -> None:
        await sleeps.using(run_after=DAY).aenqueue()
        assert not await arun_jobs()
        move(DAY)
        assert (await arun_jobs()).done

    async_to_sync(scenario)()


def test_timeouts_use_real_time(move: Move) -> None:
    snoozes.enqueue()
    with pytest.raises(TimeoutError):
        run_jobs(until_idle=True, timeout=timedelta(milliseconds=20))


@pytest.mark.django_db(transaction=True)
def test_waiting_for_a_result_times_out_under_freezegun() -> None:
    with freezegun.freeze_time(PAST), pytest.raises(TimeoutError):
        noop.enqueue().wait(timeout=0.01)


@pytest.mark.slow
@pytest.mark.compat
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("start", [PAST, FUTURE])
@pytest.mark.parametrize("library", ["freezegun", "time-machine"])
def test_batch_worker_runs_only_due_jobs(library: str, start: datetime) -> None:
    if library == "freezegun" and get_version_tuple(psycopg.__version__) < (3, 3, 4):
        pytest.skip("Under freezegun, this version of psycopg times out at once when it connects.")
    with mock_clock(library, start, True):
        creates_order.enqueue()
        noop.using(run_after=DAY).enqueue()
        call_command("runworker", batch=True, verbosity=0)
    assert list(Job.objects.order_by("pk").values_list("state", flat=True)) == ["done", "scheduled"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "subject", [creates_order, enqueues_jobs, enqueues_job_async], ids=lambda item: item.name
)
def test_idempotency_assertion_works(move: Move, subject: Any) -> None:
    assert assert_idempotent(subject).faults_injected > 0


def test_immediate_backend_does_not_wait(move: Move, settings: Any) -> None:
    settings.TASKS = {"default": {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    assert noop.using(run_after=timezone.now() + DAY).enqueue().status == "SUCCESSFUL"


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("library", ["freezegun", "time-machine"])
def test_jobs_enqueued_before_the_freeze_keep_their_due_times(library: str) -> None:
    tomorrow = timezone.now() + DAY
    noop.using(run_after=DAY).enqueue()
    chain(noop.s(), noop.s()).enqueue()
    exclusive.enqueue()
    with mock_clock(library, PAST, False):
        assert len(run_jobs().done) == 3
    with mock_clock(library, tomorrow + HOUR, False):
        assert len(run_jobs().done) == 1


def test_other_queries_and_schema_changes_use_the_real_clock(move: Move) -> None:
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE django_pgqueue_probe (at timestamptz DEFAULT statement_timestamp())")
        cursor.execute("INSERT INTO django_pgqueue_probe DEFAULT VALUES RETURNING at")
        assert PAST.year < cursor.fetchone()[0].year < FUTURE.year
        cursor.execute("SELECT statement_timestamp()")
        assert PAST.year < cursor.fetchone()[0].year < FUTURE.year
