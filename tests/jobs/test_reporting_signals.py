"""Tests for sending the `django.tasks` signals, including to receivers that fail."""

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from datetime import timedelta
from typing import Any

import pytest
from django.core.management import call_command
from django.db import connection, transaction
from django.dispatch import Signal
from django.tasks import TaskResultStatus
from django.tasks.signals import task_enqueued, task_finished, task_started

from django_pgqueue import Backoff, JobContext, task
from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.constants import FailureKind, JobWriteKind, State, Verdict
from django_pgqueue.jobs.claim import claim
from django_pgqueue.jobs.reporting import send_terminated_job_signals
from django_pgqueue.log import escape_reported_traceback
from django_pgqueue.maintenance.expire import finalize_exhausted_jobs
from django_pgqueue.models import Job
from django_pgqueue.signals import completion_rejected, job_failed
from testproject.shop.models import Order
from tests.support.jobs import finalize_and_report

pytestmark = pytest.mark.compat

SIGNALS = {"enqueued": task_enqueued, "started": task_started, "finished": task_finished}
NO_BACKOFF = Backoff(base=timedelta(0), cap=timedelta(0))
Listen = Callable[[Signal, Callable[..., None]], None]


@task
def double(number: int) -> int:
    return number * 2


@task
async def treble(number: int) -> int:
    return number * 3


@task(max_attempts=2, backoff=NO_BACKOFF)
def always_fail(*args: object) -> None:
    raise LookupError("no")


def run_worker() -> None:
    call_command("runworker", "--batch", verbosity=0)


@pytest.fixture
def listen() -> Iterator[Listen]:
    """Provide a function that connects a receiver for the duration of the test."""
    with ExitStack() as receivers:

        def connect(signal: Signal, receiver: Callable[..., None]) -> None:
            signal.connect(receiver, weak=False)
            receivers.callback(signal.disconnect, receiver)

        yield connect


@pytest.fixture
def received_signals(listen: Listen) -> list[tuple[str, type, Any]]:
    """Return a list that collects every `django.tasks` signal."""
    calls: list[tuple[str, type, Any]] = []
    for name, signal in SIGNALS.items():

        def record_signal(sender: type, task_result: Any, name: str = name, **kwargs: Any) -> None:
            calls.append((name, sender, task_result))

        listen(signal, record_signal)
    return calls


@pytest.mark.django_db(transaction=True)
def test_django_task_signals_have_the_backend_class_as_sender(received_signals) -> None:
    result = double.enqueue(21)
    run_worker()
    assert [(name, sender) for name, sender, _ in received_signals] == [
        ("enqueued", PgQueueBackend),
        ("started", PgQueueBackend),
        ("finished", PgQueueBackend),
    ]
    enqueued, started, finished = (task_result for _, _, task_result in received_signals)
    assert {enqueued.id, started.id, finished.id} == {result.id}
    assert [enqueued.status, started.status, finished.status] == [
        TaskResultStatus.READY,
        TaskResultStatus.RUNNING,
        TaskResultStatus.SUCCESSFUL,
    ]
    assert (enqueued.attempts, started.attempts, finished.attempts) == (0, 1, 1)
    assert (finished.return_value, finished.args, finished.task.func) == (42, [21], double.func)
    assert finished.finished_at >= started.started_at >= enqueued.enqueued_at
    assert started.last_attempted_at == finished.last_attempted_at is not None


@pytest.mark.django_db(transaction=True)
def test_retried_job_sends_task_started_twice_and_task_finished_once(received_signals, listen) -> None:
    failed: list[dict[str, Any]] = []
    listen(job_failed, lambda **kwargs: failed.append(kwargs))
    result = always_fail.enqueue()
    run_worker()
    assert [name for name, _, _ in received_signals] == ["enqueued", "started", "started", "finished"]
    finished = received_signals[-1][2]
    assert (finished.status, finished.attempts) == (TaskResultStatus.FAILED, 2)
    assert finished.errors[-1].exception_class is LookupError
    (signal_kwargs,) = failed
    assert signal_kwargs["sender"] is Job
    assert (str(signal_kwargs["job_id"]), signal_kwargs["generation"], signal_kwargs["queue"]) == (
        result.id,
        2,
        "default",
    )
    assert (signal_kwargs["task"], signal_kwargs["kind"]) == (always_fail.module_path, FailureKind.ERROR)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    "argument", ["9" * 5000, "[" * 3000 + "]" * 3000], ids=["5,000 digits", "3,000 levels"]
)
@pytest.mark.parametrize("lost", [False, True])
def test_signals_are_sent_for_job_with_undecodable_arguments(
    received_signals, argument: str, lost: bool
) -> None:
    """Raw SQL can store JSON that Python cannot decode."""
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO django_pgqueue_job (task, payload, max_attempts) VALUES (%s, %s::jsonb, 1)",
            [always_fail.module_path, f'{{"args": [{argument}], "kwargs": {{}}}}'],
        )
    if lost:
        claim(worker="w-1")
        Job.objects.update(lease_until="2000-01-01T00:00Z")
        (exhausted,) = finalize_exhausted_jobs()
        send_terminated_job_signals(exhausted, using="default")
    else:
        run_worker()
    assert [name for name, _, _ in received_signals] == (["finished"] if lost else ["started", "finished"])
    assert received_signals[-1][2].status == TaskResultStatus.FAILED


def failing_receiver(**kwargs: Any) -> None:
    raise RuntimeError("a receiver of the user's")


@pytest.mark.django_db(transaction=True)
def test_signal_receiver_that_raises_does_not_affect_job_outcome(listen: Listen, received_signals) -> None:
    for signal in (*SIGNALS.values(), job_failed):
        listen(signal, failing_receiver)
    with transaction.atomic():
        good, bad = double.enqueue(21), always_fail.enqueue()
        Order.objects.create(number="the caller's own", amount=1)
    run_worker()
    for result in (good, bad):
        result.refresh()
    assert (good.status, good.return_value, good.errors) == (TaskResultStatus.SUCCESSFUL, 42, [])
    assert (bad.status, bad.attempts) == (TaskResultStatus.FAILED, 2)
    assert Order.objects.count() == 1


@pytest.mark.django_db(transaction=True)
def test_signal_receiver_that_breaks_its_connection_does_not_affect_job_outcome(listen: Listen) -> None:

    def break_connection(**kwargs: Any) -> None:
        from django.db import connection

        if connection.in_atomic_block:
            return
        transaction.set_autocommit(False)
        connection.cursor().execute("SELECT nonsense")

    listen(task_started, break_connection)
    listen(task_finished, break_connection)
    results = [double.enqueue(number) for number in range(5)]
    run_worker()
    for result in results:
        result.refresh()
    assert [result.return_value for result in results] == [0, 2, 4, 6, 8]


@pytest.mark.django_db(transaction=True)
def test_signal_receiver_can_query_database_even_for_async_task(listen: Listen) -> None:
    """Django's built-in backend allows this, and monitoring apps rely on it."""
    states = []

    def record_state(task_result: Any, **kwargs: Any) -> None:
        states.append((task_result.id, Job.objects.get(pk=task_result.id).state))

    listen(task_started, record_state)
    listen(task_finished, record_state)
    result = treble.enqueue(14)
    run_worker()
    result.refresh()
    assert (states, result.return_value) == ([(result.id, "running"), (result.id, "done")], 42)


@pytest.mark.django_db(transaction=True)
def test_logging_handler_that_raises_does_not_affect_job_outcome(listen: Listen) -> None:

    class FailingHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            raise RuntimeError("a handler of the user's")

    for signal in (*SIGNALS.values(), job_failed):  # Django logs what a receiver raised
        listen(signal, failing_receiver)
    names = ("django_pgqueue", "django.tasks", "django.dispatch")
    loggers = [logging.getLogger(name) for name in names]
    handler = FailingHandler()
    for logger in loggers:
        logger.addHandler(handler)
    try:
        good, bad = double.enqueue(21), always_fail.enqueue()
        run_worker()
    finally:
        for logger in loggers:
            logger.removeHandler(handler)
    for result in (good, bad):
        result.refresh()
    assert good.return_value == 42
    assert (bad.status, bad.attempts) == (TaskResultStatus.FAILED, 2)


@task(takes_context=True)
def lose_lease(context: JobContext) -> str:
    """Lose the job to another claim while running."""
    Job.objects.filter(pk=context.job_id).update(lease_until="2000-01-01T00:00Z")
    Job.objects.filter(pk=context.job_id).update(
        generation=context.generation + 1, lease_until="2999-01-01T00:00Z"
    )
    return "too late"


@pytest.mark.django_db(transaction=True)
def test_rejected_completion_sends_rejection_signal_instead_of_task_finished(
    listen: Listen, received_signals
) -> None:
    rejected: list[dict[str, Any]] = []
    listen(completion_rejected, lambda **kwargs: rejected.append(kwargs))
    listen(completion_rejected, failing_receiver)
    result = lose_lease.enqueue()
    run_worker()
    assert [name for name, _, _ in received_signals] == ["enqueued", "started"]
    (signal_kwargs,) = rejected
    assert (
        str(signal_kwargs["job_id"]),
        signal_kwargs["generation"],
        signal_kwargs["current_generation"],
    ) == (result.id, 1, 2)
    assert (signal_kwargs["action"], signal_kwargs["verdict"]) == (JobWriteKind.COMPLETE, Verdict.SUPERSEDED)
    assert Job.objects.get().state == State.RUNNING


@pytest.mark.django_db
def test_enqueued_signal_is_sent_inside_callers_transaction(received_signals) -> None:
    with pytest.raises(ZeroDivisionError), transaction.atomic():
        double.enqueue(1)
        assert [name for name, _, _ in received_signals] == ["enqueued"]
        raise ZeroDivisionError


@pytest.mark.django_db(transaction=True)
def test_django_logs_successes_and_failures(caplog) -> None:
    caplog.set_level(logging.INFO, logger="django_pgqueue")
    name = "django.tasks"
    caplog.set_level(logging.DEBUG, logger=name)
    double.enqueue(1)
    always_fail.enqueue()
    run_worker()
    lines = [record.getMessage() for record in caplog.records if record.name == name]
    assert len([line for line in lines if "enqueued" in line]) == 2
    assert len([line for line in lines if "state=SUCCESSFUL" in line]) == 1
    errors = [
        (record.name, record.exc_info[0]) for record in caplog.records if record.levelno >= logging.ERROR
    ]
    assert errors == [("django_pgqueue", LookupError), (name, LookupError)]
    assert logging.getLogger(name).filters == [escape_reported_traceback]  # None of them drops a record.


@pytest.mark.django_db(transaction=True)
def test_task_finished_is_sent_when_lease_of_last_attempt_expires():
    from django.tasks.signals import task_finished

    from django_pgqueue.backend import PgQueueBackend
    from django_pgqueue.jobs import claim as jobs_claim
    from django_pgqueue.models import Job

    received = []

    def record_signal(sender, task_result, **kwargs):
        received.append((sender, task_result.id, str(task_result.status), len(task_result.errors)))

    job = Job.objects.create(task="no.such.task", max_attempts=1)
    jobs_claim.claim(worker="A")
    Job.objects.update(lease_until="2020-01-01T00:00:00Z")
    task_finished.connect(record_signal)
    try:
        assert finalize_and_report() == 1
    finally:
        task_finished.disconnect(record_signal)
    assert received == [(PgQueueBackend, str(job.pk), "FAILED", 1)]


@pytest.mark.django_db(transaction=True)
def test_error_while_preparing_a_signal_is_logged_and_the_worker_continues(
    received_signals, monkeypatch, caplog
) -> None:
    monkeypatch.setattr("django_pgqueue.jobs.reporting._build_task_result", lambda result: 1 / 0)
    double.enqueue_many([1, 2])
    run_worker()
    assert Job.objects.filter(state=State.DONE).count() == 2
    errors = [record.exc_info[0] for record in caplog.records if "could not send the" in record.getMessage()]
    assert errors == [ZeroDivisionError] * 2
