"""A pytest plugin that runs a share of Celery's tests against an external worker, and records their outcomes."""

import inspect
import json
import os
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import patch

import django
import pytest

_outcomes: dict[str, str] = {}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--shard", nargs=2, type=int, default=[0, 1], help="The shard's index, and their number."
    )


def pytest_configure() -> None:
    if "DJANGO_SETTINGS_MODULE" in os.environ:
        django.setup()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    index, count = config.getoption("shard")
    items[:] = items[index::count]
    for item in items:
        # These tests would wait for minutes before they failed.
        if "in worker_state.successful_requests" in inspect.getsource(item.function):
            item.add_marker(pytest.mark.skip(reason="Reads the memory of a worker in the test's process."))
        # Its task counts attempts in memory, so with either worker it passes only if one child gets all four.
        if item.nodeid.endswith("::test_tasks::test_retry"):
            item.add_marker(pytest.mark.skip(reason="Depends on which child process runs each attempt."))


@pytest.fixture(scope="session", autouse=True)
def _start_no_embedded_worker() -> Iterator[None]:
    with patch("celery.contrib.testing.worker.start_worker", return_value=nullcontext()):
        yield


@pytest.fixture(autouse=True)
def _wait_for_each_errback(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait for counters that a test checks without a timeout. The test still requires their exact values.

    One test allows a second between the first and the last of 42 errbacks, which is too short on a busy machine.
    """
    module = request.module
    if (check_count := getattr(module, "await_redis_count", None)) is None:
        return

    def wait_and_check_count(*args: Any, **kwargs: Any) -> None:
        if kwargs.get("timeout") == 0:
            kwargs["timeout"] = module.TIMEOUT
        check_count(*args, **kwargs)

    monkeypatch.setattr(module, "await_redis_count", wait_and_check_count)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Record "passed", "flaky" (passed when rerun), "skipped" (or expected to fail), or "failed"."""
    previous = _outcomes.get(report.nodeid)
    if previous == "failed":  # A test is reported as passed even after one of its subtests has failed.
        return
    if report.failed:
        _outcomes[report.nodeid] = "failed"
    elif report.skipped or hasattr(report, "wasxfail"):
        _outcomes[report.nodeid] = "skipped"
    elif not report.passed:
        _outcomes[report.nodeid] = "rerun"
    elif report.when == "call":
        _outcomes[report.nodeid] = "flaky" if previous in ("rerun", "flaky") else "passed"


def pytest_sessionfinish() -> None:
    Path("outcomes.json").write_text(json.dumps(_outcomes))
