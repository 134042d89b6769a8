"""The command `runworker`: its backend, its end, and the process that called it."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import django
import pytest
from django.core.management import CommandError, call_command
from django.db import connections

from django_pgqueue import task
from django_pgqueue import task as our_task
from django_pgqueue.models import Job
from testproject.shop.models import Order
from tests.support.stage import Stage

OURS = "django_pgqueue.backend.PgQueueBackend"
IMMEDIATE = (
    "django.tasks.backends.immediate.ImmediateBackend"
    if django.VERSION >= (6, 0)
    else "django_tasks.backends.immediate.ImmediateBackend"
)

leave = threading.Event()


@task(max_attempts=1)
def stop_and_stay() -> None:
    os.kill(os.getpid(), signal.SIGTERM)
    leave.wait(60)


@pytest.mark.django_db(transaction=True)
def test_a_job_that_outlives_the_shutdown_timeout_does_not_end_the_caller_s_process() -> None:
    """On the command line such a worker leaves at once; here the process is somebody else's. Report 130."""
    leave.clear()
    stop_and_stay.enqueue()
    try:
        call_command("runworker", shutdown_timeout="0.2", verbosity=0)
        job = Job.objects.get()
        assert (job.state, job.attempts, job.generation) == ("ready", 0, 1)
    finally:
        leave.set()


@pytest.mark.django_db
def test_a_batch_in_a_test_case_names_what_can_see_its_jobs() -> None:
    with pytest.raises(
        CommandError, match=r"cannot see the jobs .* django_pgqueue.testing.run_jobs\(\)"
    ) as caught:
        call_command("runworker", batch=True)
    assert "\n" not in str(caught.value)


@pytest.mark.slow
def test_a_thread_that_a_job_has_left_does_not_hold_up_the_end_of_the_process(stage: Stage) -> None:
    job = stage.enqueue("tests.worker.tasks.leave_a_thread")
    worker = stage.worker(wait=False)
    stage.wait_state(job, "done")
    worker.stop()
    assert worker.wait(10) == 0, worker.output


def run_worker(*flags: str) -> None:
    call_command("runworker", "--batch", *flags, verbosity=0)


# Several backends


@our_task
def shout(text: str) -> str:
    return text.upper()


def test_a_worker_without_any_backend_of_ours_says_so(settings) -> None:
    settings.TASKS = {"default": {"BACKEND": IMMEDIATE}}
    with pytest.raises(CommandError, match="no backend in TASKS is django_pgqueue") as error:
        run_worker()
    assert error.value.returncode == 2


def test_an_ambiguous_backend_must_be_named(settings) -> None:
    """Report 139."""
    settings.TASKS = {
        "default": {"BACKEND": IMMEDIATE},
        "one": {"BACKEND": OURS},
        "two": {"BACKEND": OURS, "QUEUES": ["emails"]},
    }
    with pytest.raises(CommandError, match=r"--backend is needed: .*\(one, two\)"):
        run_worker()


# Wrong settings


@pytest.mark.django_db(transaction=True)
def test_the_worker_has_a_second_name() -> None:
    result = shout.enqueue("x")
    call_command("pgqueue", "runworker", "--batch", verbosity=0)
    result.refresh()
    assert result.return_value == "X"


@pytest.mark.slow
def test_the_process_says_one_line_and_exits_with_2(stage: Stage) -> None:
    """Report 159."""
    for flags in (["--concurrency", "0"], ["--pool", "fibres"], ["--bogus"], ["--lease"]):
        with stage.child("runworker", *flags) as process:
            assert process.wait(60) == 2
            assert process.stdout
            lines = process.stdout.read().decode().splitlines()
        assert len([line for line in lines if "rror" in line]) == 1, lines
        assert "Traceback" not in "".join(lines)
    heartbeat = json.dumps({"tasks": {"HEARTBEAT_INTERVAL": 60}})
    with stage.child("runworker", PROCESS_SETTINGS=heartbeat) as process:
        code = process.wait(60)
        assert process.stdout
        output = process.stdout.read().decode()
    assert code == 2
    (line,) = output.splitlines()
    assert "HEARTBEAT_INTERVAL" in line


@pytest.mark.django_db(databases=["default", "other"], transaction=True)
def test_a_batch_inside_another_process_leaves_the_transactions_of_its_threads_alone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A project that commits by hand, and rolls back in another thread while the batch runs."""
    Order.objects.using("other").count()
    connections["other"].close()
    monkeypatch.setitem(connections.settings["other"], "AUTOCOMMIT", False)
    Job.objects.bulk_create([Job(task="tests.integration.processes.tasks.noop") for _ in range(500)])
    over = threading.Event()

    def roll_back() -> None:
        while not over.is_set():
            Order.objects.using("other").create(number="1", customer="c", email="c@example.com", amount=1)
            connections["other"].rollback()
            connections["other"].close()

    with ThreadPoolExecutor() as threads:
        rolling = threads.submit(roll_back)
        try:
            call_command("runworker", batch=True, verbosity=0)
        finally:
            over.set()
        rolling.result()
    monkeypatch.undo()
    connections["other"].close()
    assert not Order.objects.using("other").exists()


@pytest.fixture
def gevent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Answer as gevent does once it has patched everything."""
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched=lambda name: True))


@task(max_attempts=1)
async def nap() -> None:
    """End at once."""


@pytest.mark.django_db(transaction=True)
def test_under_gevent_the_pool_of_processes_is_refused_with_the_reason(gevent: None) -> None:
    with pytest.raises(CommandError, match="--pool processes does not work under gevent") as caught:
        call_command("runworker", pool="processes", batch=True, verbosity=0)
    assert caught.value.returncode == 2


@pytest.mark.django_db(transaction=True)
def test_under_gevent_an_async_task_fails_with_the_reason_which_stands_in_the_log_from_the_start(
    gevent: None, caplog: pytest.LogCaptureFixture
) -> None:
    nap.enqueue()
    call_command("runworker", batch=True, verbosity=0)
    assert "async tasks fail in this worker" in caplog.messages[0]
    assert "is async, which a worker under gevent cannot run" in Job.objects.get().failures.get().message
