"""Enqueueing: the caller's transaction, unique keys, arguments, times."""

import asyncio
import json
import uuid
from collections.abc import Callable, Coroutine, Iterator
from contextlib import closing, contextmanager
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.management import CommandError, call_command
from django.db import connection, connections, transaction
from django.tasks import TaskResultStatus
from django.tasks.exceptions import InvalidTask
from django.test import TestCase
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from hypothesis import HealthCheck, given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

from django_pgqueue import InvalidPayload, chain, step, task
from django_pgqueue.constants import MAX_ARGUMENT_BYTES, State, Verdict
from django_pgqueue.jobs.claim import ClaimFilter, claim
from django_pgqueue.models import Job
from django_pgqueue.serialization import decode_payload
from testproject.consumer import complete
from testproject.shop.models import Order

WORKER = "worker-1"
MAX_PAYLOAD_BYTES = MAX_ARGUMENT_BYTES.default


@task
def noop(*args: object, **kwargs: object) -> None:
    """Accept any arguments and do nothing."""


@task
def count_orders(order_number: str) -> int:
    return Order.objects.filter(number=order_number).count()


def new_order(number: str) -> Order:
    return Order.objects.create(number=number, customer="Ada", email="ada@example.com", amount="12.50")


@contextmanager
def use_second_connection() -> Iterator[None]:
    """Let the block use a second connection as `connections['default']` of this thread."""
    original = connections["default"]
    other = connections["default"] = original.copy()
    try:
        with closing(other):
            yield
    finally:
        connections["default"] = original


def run_async[T](view: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a coroutine in a new event loop, then close the connections that it used."""

    async def run() -> T:
        try:
            return await view()
        finally:
            await sync_to_async(connections.close_all)()

    return asyncio.run(run())


def count_committed_jobs() -> int:
    with use_second_connection():
        return Job.objects.count()


# The caller's transaction


@pytest.mark.django_db(transaction=True)
def test_job_is_invisible_until_caller_commits() -> None:
    with transaction.atomic():
        order = new_order("A-1")
        result = count_orders.enqueue(order.number)
        assert result.id.isdecimal() and result.status == TaskResultStatus.READY
        assert count_committed_jobs() == 0
        with use_second_connection():
            assert claim(worker=WORKER) == []
        with pytest.raises(CommandError, match="cannot see the jobs in the open transaction"):
            call_command("runworker", batch=True, verbosity=0)
        assert Job.objects.get().state == State.READY
    assert count_committed_jobs() == 1
    call_command("runworker", batch=True, verbosity=0)
    result.refresh()
    assert result.return_value == 1


@pytest.mark.django_db(transaction=True)
def test_caller_rollback_discards_job() -> None:
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        noop.enqueue()
        raise ZeroDivisionError
    assert Job.objects.count() == 0


@pytest.mark.django_db(transaction=True)
def test_savepoint_rollback_discards_only_inner_job() -> None:
    with transaction.atomic():
        outer = noop.enqueue("outer")
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            noop.enqueue("inner")
            raise ZeroDivisionError
        after = noop.enqueue("after")
    assert sorted(str(pk) for pk in Job.objects.values_list("pk", flat=True)) == sorted([outer.id, after.id])


class EnqueueInTestCaseTests(TestCase):
    """Enqueueing inside a Django TestCase, which never commits."""

    def test_job_is_visible_immediately_in_test_case(self) -> None:
        result = noop.enqueue(1)
        assert Job.objects.get().pk == int(result.id)
        result.refresh()
        assert result.status == TaskResultStatus.READY

    def test_enqueue_works_in_on_commit_callback(self) -> None:
        with self.captureOnCommitCallbacks(execute=True) as callbacks:
            transaction.on_commit(lambda: noop.enqueue(2))
            assert Job.objects.count() == 0
        assert callbacks
        assert Job.objects.count() == 1


@pytest.mark.django_db(transaction=True)
def test_enqueueing_from_async_code_works() -> None:

    async def view() -> str:
        return (await noop.aenqueue(1, two=[2])).id

    job = Job.objects.get(pk=run_async(view))
    assert job.payload == {"args": [1], "kwargs": {"two": [2]}}


@pytest.mark.django_db(transaction=True)
def test_aenqueue_joins_caller_transaction() -> None:

    def in_transaction() -> int:
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            result = async_to_sync(noop.aenqueue)("inside")
            assert Job.objects.filter(pk=result.id).exists()
            assert count_committed_jobs() == 0
            raise ZeroDivisionError
        return Job.objects.count()

    async def view() -> int:
        return await sync_to_async(in_transaction)()

    assert run_async(view) == 0


# Stored columns


@pytest.mark.django_db
def test_enqueue_stores_all_options() -> None:
    result = noop.using(priority=-100, queue_name="receipts", max_attempts=9, unique_key="order-1").enqueue(
        1, a="b"
    )
    job = Job.objects.get(pk=result.id)
    assert job.task == f"{__name__}.noop"
    assert (job.priority, job.queue, job.max_attempts, job.unique_key) == (-100, "receipts", 9, "order-1")
    assert (job.backend, job.state, job.attempts, job.generation) == ("default", State.READY, 0, 0)
    assert job.payload == {"args": [1], "kwargs": {"a": "b"}}
    assert job.worker_ids == [] and job.lease_until is None and job.result is None


@pytest.mark.django_db
def test_max_attempts_defaults_to_backend_setting(settings) -> None:
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"MAX_ATTEMPTS": 11}}}
    assert Job.objects.get(pk=noop.enqueue().id).max_attempts == 11
    assert Job.objects.get(pk=noop.using(max_attempts=2).enqueue().id).max_attempts == 2


@pytest.mark.django_db
@pytest.mark.parametrize("priority", [-100, -1, 0, 1, 100])
def test_full_priority_range_is_stored(priority: int) -> None:
    assert Job.objects.get(pk=noop.using(priority=priority).enqueue().id).priority == priority


@pytest.mark.django_db
def test_insert_lists_only_the_columns_in_use() -> None:
    def get_columns(**options: Any) -> set[str]:
        with CaptureQueriesContext(connection) as queries:
            noop.using(**options).enqueue()
        columns, _, values = queries[0]["sql"].partition("(")[2].partition(")")
        assert values.lstrip().startswith("VALUES")
        return set(columns.split(", "))

    basic = {"task", "payload", "queue", "priority", "max_attempts", "backend", "state"}
    assert get_columns() == basic
    assert get_columns(unique_key="key") == basic | {"unique_key"}
    assert get_columns(run_after=timezone.now()) == basic | {"run_after"}


@pytest.mark.django_db
def test_enqueue_uses_one_query() -> None:
    with CaptureQueriesContext(connection) as queries:
        noop.enqueue(1)
        noop.using(unique_key="k").enqueue(2)
    assert len(queries) == 2


# Times


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("run_after", "state"),
    [
        (timedelta(hours=1), State.SCHEDULED),
        (timedelta(days=36500), State.SCHEDULED),
        (timedelta(0), State.READY),
        (timedelta(hours=-1), State.READY),
        (timedelta.min, State.READY),
        (datetime(2000, 1, 1, tzinfo=UTC), State.READY),
        (datetime.min.replace(tzinfo=UTC), State.READY),
        (datetime.max.replace(tzinfo=UTC), State.SCHEDULED),
        (datetime(2999, 12, 31, 23, 59, tzinfo=timezone.get_fixed_timezone(840)), State.SCHEDULED),
    ],
)
def test_job_is_scheduled_only_if_run_after_is_in_future(
    run_after: datetime | timedelta, state: State
) -> None:
    result = noop.using(run_after=run_after).enqueue()
    job = Job.objects.get(pk=result.id)
    assert job.state == state
    assert result.status == TaskResultStatus.READY
    if isinstance(run_after, datetime):
        assert job.run_after == run_after
    else:
        assert job.run_after == job.enqueued_at + max(run_after, timedelta(0))
    assert noop.get_result(result.id).is_finished is False
    assert bool(claim(worker=WORKER)) == (state == State.READY)


@pytest.mark.django_db
def test_naive_run_after_uses_current_time_zone_without_use_tz(settings) -> None:
    settings.USE_TZ = False
    settings.TIME_ZONE = "Asia/Tokyo"
    at = datetime(2999, 1, 1, 12, 0)
    result = noop.using(run_after=at).enqueue()
    job = Job.objects.get(pk=result.id)
    assert (job.state, job.run_after) == (State.SCHEDULED, at)
    with connection.cursor() as cursor:
        cursor.execute("SELECT run_after AT TIME ZONE 'UTC' FROM django_pgqueue_job")
        assert cursor.fetchone()[0] == datetime(2999, 1, 1, 3, 0)
    assert noop.get_result(result.id).task.run_after == at
    with pytest.raises(InvalidTask, match="must be an aware datetime"):
        noop.using(run_after=date(2999, 1, 1))


# Arguments


INVALID_ARGUMENTS = [
    pytest.param(["a\x00b"], {}, r"args\[0\] contains a NUL", id="NUL"),
    pytest.param([], {"k": {"x": ["\x00"]}}, r"kwargs\['k'\]\['x'\]\[0\] contains a NUL", id="nested NUL"),
    pytest.param([{"a\x00": 1}], {}, r"a key of args\[0\] contains a NUL", id="NUL in a key"),
    pytest.param([], {"a\x00": 1}, "the name of kwargs", id="NUL in a name"),
    pytest.param([float("nan")], {}, r"args\[0\] is nan", id="NaN"),
    pytest.param([1, [float("inf")]], {}, r"args\[1\]\[0\] is inf", id="Infinity"),
    pytest.param([float("-inf")], {}, r"args\[0\] is -inf", id="-Infinity"),
    pytest.param(["\ud800"], {}, r"args\[0\] contains a lone surrogate", id="surrogate"),
    pytest.param([{"\udfff": 1}], {}, r"a key of args\[0\] contains a lone surrogate", id="surrogate key"),
    pytest.param([], {"at": 1j}, r"kwargs\['at'\] is a builtins.complex", id="keyword"),
    pytest.param([[object()]], {}, r"args\[0\]\[0\] is a builtins.object", id="nested"),
    pytest.param([{1}], {}, r"args\[0\] is a builtins.set", id="set"),
    pytest.param([b"\xff"], {}, r"args\[0\] is not UTF-8", id="bytes"),
    pytest.param(
        [{1: "x", "1": "y"}], {}, r"args\[0\] has two keys that become the same string", id="colliding keys"
    ),
    pytest.param(
        [{uuid.UUID(int=0): 1}], {}, r"args\[0\] has an invalid key; .* not uuid\.UUID", id="UUID key"
    ),
    pytest.param([10**5000], {}, "cannot be encoded as JSON", id="a number of 5000 digits"),
    pytest.param(["x" * MAX_PAYLOAD_BYTES], {}, f"exceed the limit of {MAX_PAYLOAD_BYTES}", id="too large"),
    pytest.param(
        ["é" * (MAX_PAYLOAD_BYTES // 2)], {}, f"exceed the limit of {MAX_PAYLOAD_BYTES}", id="too many bytes"
    ),
]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(("args", "kwargs", "message"), INVALID_ARGUMENTS)
def test_invalid_argument_raises_before_any_query(
    args: list[object], kwargs: dict[str, object], message: str
) -> None:
    with transaction.atomic():
        new_order("before")
        with CaptureQueriesContext(connection) as queries, pytest.raises(InvalidPayload, match=message) as e:
            noop.enqueue(*args, **kwargs)
        assert len(queries) == 0
        assert isinstance(e.value, ValueError)
        new_order("after")
    assert Order.objects.count() == 2 and Job.objects.count() == 0


def test_circular_argument_raises_invalid_payload() -> None:
    circular: list[object] = []
    circular.append(circular)
    with pytest.raises(InvalidPayload, match="nested more than 100 levels deep"):
        noop.enqueue(circular)


@pytest.mark.django_db
def test_maximum_size_payload_is_accepted() -> None:
    max_length = MAX_PAYLOAD_BYTES - len(json.dumps({"args": [""], "kwargs": {}}, separators=(",", ":")))
    result = noop.using(queue_name="receipts").enqueue("x" * max_length)
    assert len(Job.objects.get(pk=result.id).payload["args"][0]) == max_length


@pytest.mark.django_db
@pytest.mark.parametrize("limit", [2000, MAX_PAYLOAD_BYTES + 1000])
@pytest.mark.parametrize(
    "enqueue",
    [
        pytest.param(lambda text: noop.enqueue(text), id="one"),
        pytest.param(lambda text: noop.enqueue_many([(text,)]), id="bulk"),
        pytest.param(lambda text: noop.using(unique_key="k").enqueue_many([(text,)]), id="unique bulk"),
        pytest.param(lambda text: chain(step(noop, text)).enqueue(), id="workflow"),
    ],
)
def test_max_argument_bytes_option_sets_size_limit(settings, limit: int, enqueue) -> None:
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"MAX_ARGUMENT_BYTES": limit}}}
    with pytest.raises(InvalidPayload, match=f"exceed the limit of {limit}; .* increase MAX_ARGUMENT_BYTES"):
        enqueue("x" * limit)
    enqueue("x" * (limit - 100))
    assert len(Job.objects.get().payload["args"][0]) == limit - 100


SPECIAL_STRINGS = [
    "\\u0000",
    '"\\u0000123.0"',
    "😀",
    "\x7f",
    "\x01",
    "\u2028",
    "e\u0301",
    "",
    "NaN",
    "\\",
    '"',
    "%s",
]


@pytest.mark.django_db
@pytest.mark.parametrize("text", SPECIAL_STRINGS)
def test_special_strings_round_trip_unchanged(text: str) -> None:
    noop.enqueue(text, {text: [text]}, **{text: text})
    (lease,) = claim(worker=WORKER)
    assert decode_payload(lease.payload) == ([text, {text: [text]}], {text: text})


@pytest.mark.django_db
@pytest.mark.parametrize("number", [0, -1, 2**63, 10**40, 1.0, 0.1, 1e15, 1e16, 1e23, -1.5e300, 5e-324, 1e-7])
def test_every_number_keeps_its_value_and_its_type(number: float) -> None:
    noop.enqueue(number, n=[number])
    (lease,) = claim(worker=WORKER)
    (args, kwargs) = decode_payload(lease.payload)
    assert (args, kwargs) == ([number], {"n": [number]})
    assert type(args[0]) is type(number)


TEXT = st.text(alphabet=st.characters(exclude_categories=["Cs"], exclude_characters="\x00"), max_size=20)

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(TEXT, inner, max_size=4),
    max_leaves=10,
)


@pytest.mark.slow
@pytest.mark.django_db
@hypothesis_settings(
    max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(args=st.lists(VALUES, max_size=3), kwargs=st.dictionaries(TEXT, VALUES, max_size=3))
def test_arbitrary_json_arguments_round_trip_unchanged(args: list[object], kwargs: dict[str, object]) -> None:
    noop.using(queue_name="reports").enqueue(*args, **kwargs)
    (lease,) = claim(worker=WORKER, claim_filter=ClaimFilter(queues=["reports"]))
    assert decode_payload(lease.payload) == (args, kwargs)
    assert complete(lease) == Verdict.ACCEPTED


# Names and keys


@pytest.mark.parametrize(
    "change",
    [
        lambda: noop.using(unique_key="k" * 256),
        lambda: noop.using(unique_key="k" * 3000),
        lambda: noop.using(unique_key=""),
        lambda: noop.using(unique_key="a\x00b"),
        lambda: noop.using(unique_key="\ud800"),
        lambda: noop.using(unique_key=5),
        lambda: noop.using(queue_name="q" * 300),
        lambda: noop.using(queue_name="q\x00"),
    ],
)
def test_invalid_unique_key_or_queue_name_raises_before_any_query(
    change: Callable[[], object], settings
) -> None:
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": []}}
    with pytest.raises(InvalidTask, match="unique_key|queue_name"):  # without database access: no SQL at all
        change()


@pytest.mark.django_db
def test_long_unicode_unique_key_and_queue_name_are_accepted(settings) -> None:
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": []}}
    key, queue = "ключ😀-" * 42, "очередь😀-" * 11
    result = noop.using(unique_key=key, queue_name=queue).enqueue()
    assert noop.using(unique_key=key, queue_name=queue).enqueue().id == result.id
    (lease,) = claim(worker=WORKER, claim_filter=ClaimFilter(queues=[queue]))
    assert complete(lease) == Verdict.ACCEPTED


@pytest.mark.django_db
@pytest.mark.parametrize("name", ["100%", "%s", "%(queue)s", "{queue}", "o'clock", "a\\b' --", "Überweisung"])
def test_special_queue_names_and_priorities_are_stored_unchanged(name: str, settings: Any) -> None:
    """The queue name and priority are embedded in the cached SQL statement."""
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": []}}
    for priority in (-100, 0, 100):
        for number in range(2):
            noop.using(queue_name=name, priority=priority).enqueue(number)
    found = Job.objects.order_by("pk").values_list("queue", "priority", "payload__args__0")
    assert [*found] == [(name, priority, number) for priority in (-100, 0, 100) for number in range(2)]
