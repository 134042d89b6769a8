"""Tests for the health endpoints, the health file and the documented probes."""

import os
import re
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
from django.db import OperationalError

from django_pgqueue import task
from django_pgqueue.conf import Options
from django_pgqueue.worker.main import WorkerRuntime
from django_pgqueue.worker.options import Address, WorkerSettings
from django_pgqueue.worker.pools.threads import ThreadPool
from django_pgqueue.worker.process import probes
from testproject.lab.waiting import until
from tests.support.commands import parse_worker_flags
from tests.support.concurrency import WAIT_TIMEOUT, DatabaseThread

DOCS = (Path(__file__).parents[3] / "docs/howto/deployment.md").read_text()
HTTP_PROBES = dict(re.findall(r"(\w+)Probe:\n +httpGet: \{path: (\S+), port: 8001\}", DOCS))
(FILE_PROBE,) = re.findall(r"^HEALTHCHECK .*?CMD (.*)$", DOCS, re.MULTILINE)
ANY_PORT = Address("127.0.0.1", 0)

Start = Callable[..., WorkerRuntime]


@task
def add(one: int, other: int) -> int:
    return one + other


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch, transactional_db: None) -> Iterator[Start]:
    """Yield a function that starts an in-process worker whose loop counts as stuck after 0.5 seconds."""
    monkeypatch.setattr(probes, "STUCK_AFTER", timedelta(seconds=0.5))
    monkeypatch.setattr(probes, "TOUCH_SECONDS", 0.02)
    running: list[tuple[WorkerRuntime, DatabaseThread]] = []

    def start(**settings: object) -> WorkerRuntime:
        worker = WorkerRuntime(
            WorkerSettings(
                using="default", options=Options(), interval=timedelta(seconds=0.05), listen=False, **settings
            )
        )
        started = threading.Event()
        running.append((worker, DatabaseThread(lambda: worker.run(on_started=started.set))))
        assert started.wait(WAIT_TIMEOUT.total_seconds())
        return worker

    yield start
    for worker, thread in running:
        worker._shutdown.request()
        assert thread.result() == 0


def http_get(url: str, **headers: str) -> tuple[int, str]:
    """Return the status code and body of a GET request."""
    try:
        with urlopen(url, timeout=10) as reply:
            return reply.status, reply.read().decode()
    except HTTPError as error:
        with error:
            return error.code, error.read().decode()


def file_probe_passes(path: Path) -> bool:
    """Return whether the documented HEALTHCHECK command succeeds for the file."""
    command = FILE_PROBE.replace("/tmp/worker", str(path))
    assert command != FILE_PROBE
    return subprocess.run(["sh", "-c", command], stderr=subprocess.DEVNULL).returncode == 0


def test_documented_health_probes_detect_stuck_worker_main_loop(start: Start, tmp_path: Path) -> None:
    file, stuck, resume = tmp_path / "worker", threading.Event(), threading.Event()
    worker = start(health_port=ANY_PORT, health_file=file)
    origin = worker.urls[0].removesuffix("/healthz")
    live, ready = (origin + HTTP_PROBES[kind] for kind in ("liveness", "readiness"))
    until(lambda: http_get(ready) == (200, "ok\n"), "the worker is ready", within=WAIT_TIMEOUT)
    until(lambda: http_get(live) == (200, "ok\n"), "the worker is alive", within=WAIT_TIMEOUT)
    assert file_probe_passes(file)

    worker._loop._run_iteration = lambda: (stuck.set(), resume.wait(60))  # type: ignore[method-assign]
    try:
        assert stuck.wait(60)
        until(lambda: http_get(live)[0] == 503, "the loop is found stuck", within=WAIT_TIMEOUT)
        assert re.fullmatch(r"the worker's main loop has been stuck for \d+ s\n", http_get(live)[1])
        long_ago = time.time() - 61
        os.utime(file, (long_ago, long_ago))
        time.sleep(0.1)  # Long enough for a healthy worker to touch the file.
        assert not file_probe_passes(file)
    finally:
        resume.set()
    until(lambda: http_get(live)[0] == 200, "the loop has recovered", within=WAIT_TIMEOUT)
    until(lambda: file_probe_passes(file), "the health file is updated", within=WAIT_TIMEOUT)

    worker._shutdown.request()
    until(lambda: not file.exists(), "the file is gone with the worker", within=WAIT_TIMEOUT)
    assert not file_probe_passes(file)


def test_documented_health_flags_are_valid() -> None:
    (by_port,) = re.findall(r'"(--health-port)", "(\S+)"', DOCS)
    (by_file,) = re.findall(r'"(--health-file)", "(\S+)"', DOCS)
    assert parse_worker_flags(*by_port).health_port == ("0.0.0.0", 8001)
    assert parse_worker_flags(*by_file).health_file == Path("/tmp/worker")


def test_worker_without_database_passes_liveness_probe_but_fails_readiness_probe(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a database outage would cause all workers to be restarted repeatedly."""
    monkeypatch.setattr(probes, "STUCK_AFTER", timedelta(seconds=60))
    worker = start(health_port=ANY_PORT)
    live, ready = worker.urls
    until(lambda: http_get(ready)[0] == 200, "the worker is ready", within=WAIT_TIMEOUT)

    def fail() -> None:
        raise OperationalError("server closed the connection unexpectedly")

    worker._loop._run_iteration = fail  # type: ignore[method-assign]
    until(lambda: http_get(ready)[0] == 503, "the outage is seen", within=WAIT_TIMEOUT)
    status, text = http_get(live)
    assert status == 200 and "the database is unavailable" in text


def test_worker_whose_pool_cannot_run_jobs_passes_liveness_probe_but_fails_readiness_probe(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probes, "STUCK_AFTER", timedelta(seconds=60))
    live, ready = start(health_port=ANY_PORT).urls
    until(lambda: http_get(ready)[0] == 200, "the worker is ready", within=WAIT_TIMEOUT)
    reason = "the worker has no slot that can run jobs, or cannot log in\n"
    with monkeypatch.context() as patch:
        patch.setattr(ThreadPool, "is_ready", False)
        assert http_get(ready) == (503, reason)
        assert http_get(live) == (200, f"ok, but {reason}")
    assert http_get(ready) == (200, "ok\n")


def test_metrics_endpoint_reports_attempts_and_slots(start: Start) -> None:
    worker = start(metrics_port=ANY_PORT, concurrency=3)
    (url,) = worker.urls
    assert url.endswith("/metrics")
    add.enqueue(1, 2)
    done = 'pgqueue_attempts_total{outcome="done",queue="default",task="tests.worker.process.test_probes.add"} 1.0'
    until(lambda: done in http_get(url)[1], "the job is counted", within=WAIT_TIMEOUT)
    until(
        lambda: 'pgqueue_slots{state="free"} 3.0' in http_get(url)[1],
        "the slot is free again",
        within=WAIT_TIMEOUT,
    )


def test_a_port_that_is_taken_keeps_the_worker_from_starting(start: Start, tmp_path: Path) -> None:
    (url, _) = start(health_port=ANY_PORT).urls
    port = int(url.split(":")[2].split("/")[0])
    second = WorkerRuntime(
        WorkerSettings(
            using="default",
            options=Options(),
            health_port=Address("127.0.0.1", port),
            health_file=tmp_path / "f",
        )
    )
    assert second.run() == 1
    assert second.startup_error == f"cannot listen on 127.0.0.1:{port}: Address already in use"
    assert not (tmp_path / "f").exists()


def test_a_health_file_that_cannot_be_written_keeps_the_worker_from_starting(tmp_path: Path) -> None:
    file = tmp_path / "missing" / "worker"
    worker = WorkerRuntime(
        WorkerSettings(using="default", options=Options(), health_port=ANY_PORT, health_file=file)
    )
    assert worker.run() == 1
    assert worker.startup_error == f"--health-file {file} cannot be written: No such file or directory"
