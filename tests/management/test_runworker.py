"""Tests for backend selection, shutdown and in-process use of `runworker`."""

import json
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command
from django.db import connections

from django_pgqueue import task
from django_pgqueue.models import Job
from django_pgqueue.signals import worker_stopping
from django_pgqueue.tasks.registry import task_providers
from testproject.shop.models import Order
from tests.support.harness import ProcessHarness

BACKEND = "django_pgqueue.backend.PgQueueBackend"
IMMEDIATE = "django.tasks.backends.immediate.ImmediateBackend"

allow_return = threading.Event()


@task
def send_sigterm_and_block() -> None:
    os.kill(os.getpid(), signal.SIGTERM)
    allow_return.wait(60)


@pytest.mark.django_db(transaction=True)
def test_shutdown_timeout_does_not_exit_process_when_run_through_call_command() -> None:
    """The worker calls `os._exit()` in this case only if it was started from the command line."""
    allow_return.clear()
    send_sigterm_and_block.enqueue()
    try:
        call_command("runworker", shutdown_timeout="0.2", verbosity=0)
        job = Job.objects.get()
        assert (job.state, job.attempts, job.generation) == ("ready", 0, 1)
    finally:
        allow_return.set()


@pytest.mark.django_db(transaction=True)
def test_worker_without_a_shutdown_timeout_waits_for_its_job(monkeypatch: pytest.MonkeyPatch) -> None:
    provider = SimpleNamespace(
        import_tasks=list,
        get_task_names=list,
        find_dedicated_queues=list,
        get_worker_defaults=lambda: {"shutdown_timeout": None},
    )
    monkeypatch.setitem(task_providers, "other", provider)
    monkeypatch.setattr(
        "django_pgqueue.worker.shutdown.SHUTDOWN_TIMEOUT", SimpleNamespace(default=timedelta(seconds=0.2))
    )
    stopping_workers, timer = [], threading.Timer(0.6, allow_return.set)

    def release_job_later(worker: str, **kwargs: object) -> None:
        stopping_workers.append(worker)
        timer.start()

    allow_return.clear()
    send_sigterm_and_block.enqueue()
    worker_stopping.connect(release_job_later)
    try:
        call_command("runworker", verbosity=0)
    finally:
        worker_stopping.disconnect(release_job_later)
        allow_return.set()

    job = Job.objects.get()
    assert (job.state, job.worker_ids) == ("done", stopping_workers)


@pytest.mark.django_db
def test_running_batch_worker_inside_transaction_raises_helpful_error() -> None:
    with pytest.raises(
        CommandError, match=r"cannot see the jobs .* django_pgqueue.testing.run_jobs\(\)"
    ) as excinfo:
        call_command("runworker", batch=True)
    assert "\n" not in str(excinfo.value)


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_thread_started_by_job_does_not_block_exit(harness: ProcessHarness, pool: str) -> None:
    job = harness.enqueue("tests.worker.tasks.leave_a_thread")
    worker = harness.worker("--pool", pool, wait=False)
    harness.wait_state(job, "done")
    worker.stop()
    assert worker.wait(10) == 0, worker.output


def run_worker(*flags: str) -> None:
    call_command("runworker", "--batch", *flags, verbosity=0)


@task
def uppercase(text: str) -> str:
    return text.upper()


def test_missing_backend_is_usage_error(settings) -> None:
    settings.TASKS = {"default": {"BACKEND": IMMEDIATE}}
    with pytest.raises(CommandError, match="No backend in TASKS uses django_pgqueue") as error:
        run_worker()
    assert error.value.returncode == 2


def test_ambiguous_backend_is_usage_error(settings) -> None:
    settings.TASKS = {
        "default": {"BACKEND": IMMEDIATE},
        "one": {"BACKEND": BACKEND},
        "two": {"BACKEND": BACKEND, "QUEUES": ["emails"]},
    }
    with pytest.raises(CommandError, match=r"--backend is required .*\(one, two\)"):
        run_worker()


@pytest.mark.django_db(transaction=True)
def test_pgqueue_runworker_runs_jobs() -> None:
    result = uppercase.enqueue("x")
    call_command("pgqueue", "runworker", "--batch", verbosity=0)
    result.refresh()
    assert result.return_value == "X"


@pytest.mark.slow
def test_invalid_configuration_prints_one_error_and_exits_with_2(harness: ProcessHarness) -> None:
    for flags in (["--concurrency", "0"], ["--pool", "fibres"], ["--bogus"], ["--lease"]):
        with harness.child("runworker", *flags) as process:
            assert process.wait(60) == 2
            assert process.stdout
            lines = process.stdout.read().decode().splitlines()
        assert len([line for line in lines if "rror" in line]) == 1, lines
        assert "Traceback" not in "".join(lines)
    heartbeat = json.dumps({"tasks": {"HEARTBEAT_INTERVAL": 60}})
    with harness.child("runworker", PROCESS_SETTINGS=heartbeat) as process:
        code = process.wait(60)
        assert process.stdout
        output = process.stdout.read().decode()
    assert code == 2
    (line,) = output.splitlines()
    assert "HEARTBEAT_INTERVAL" in line


@pytest.mark.slow
@pytest.mark.django_db(databases=["default", "other"], transaction=True)
def test_batch_worker_does_not_commit_transactions_of_other_threads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """With AUTOCOMMIT off, another thread writes and rolls back while the worker runs."""
    Order.objects.using("other").count()
    connections["other"].close()
    monkeypatch.setitem(connections.settings["other"], "AUTOCOMMIT", False)
    Job.objects.bulk_create([Job(task="tests.integration.processes.tasks.noop") for _ in range(500)])
    batch_finished = threading.Event()

    def roll_back() -> None:
        while not batch_finished.is_set():
            Order.objects.using("other").create(number="1", customer="c", email="c@example.com", amount=1)
            connections["other"].rollback()
            connections["other"].close()

    with ThreadPoolExecutor() as threads:
        future = threads.submit(roll_back)
        try:
            call_command("runworker", batch=True, verbosity=0)
        finally:
            batch_finished.set()
        future.result()
    monkeypatch.undo()
    connections["other"].close()
    assert not Order.objects.using("other").exists()


@pytest.fixture
def gevent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate `gevent.monkey.patch_all()`."""
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched=lambda name: True))


@task(max_attempts=1)
async def async_noop() -> None:
    """Do nothing."""


@pytest.mark.django_db(transaction=True)
def test_process_pool_under_gevent_is_usage_error(gevent: None) -> None:
    with pytest.raises(CommandError, match="--pool processes does not work under gevent") as excinfo:
        call_command("runworker", pool="processes", batch=True, verbosity=0)
    assert excinfo.value.returncode == 2


@pytest.mark.django_db(transaction=True)
def test_async_tasks_fail_under_gevent(gevent: None, caplog: pytest.LogCaptureFixture) -> None:
    async_noop.enqueue()
    call_command("runworker", batch=True, verbosity=0)
    assert "async tasks fail in this worker" in caplog.messages[0]
    assert "is async and cannot run under gevent" in Job.objects.get().failures.get().message


@pytest.mark.django_db(transaction=True)
def test_banner_shows_pool_queues_tasks_schedules_and_logging(settings, monkeypatch, capsys) -> None:
    monkeypatch.setattr("django_pgqueue.management.commands.runworker.MAX_BANNER_ITEMS", 1000)
    entry = {"task": uppercase.module_path, "schedule": "@daily", "args": ["x"]}
    settings.TASKS = {
        "default": {"BACKEND": BACKEND, "QUEUES": [], "OPTIONS": {"SCHEDULES": {"shout": entry}}}
    }
    call_command("runworker", "--batch", "--exclude-queues", "reports")
    banner = " ".join(capsys.readouterr().out.split())
    assert "Pool: threads, concurrency 4 Queues: * except reports Tasks:" in banner
    assert "testproject.shop.tasks." in banner
    assert "shout: 0 0 * * *" in banner
    assert "Logging: configured by the project" in banner  # pytest has added a root handler.
