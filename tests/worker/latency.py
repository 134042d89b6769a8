"""Helpers that measure how quickly an idle worker starts a new job."""

from typing import Any

from django_pgqueue.db import notify
from tests.integration.processes.tasks import noop
from tests.support.harness import ProcessHarness

IDLE_SECONDS = 3.0
QUICK_SECONDS = 1.0  # a few milliseconds on an idle machine


def measure_pickup_seconds(harness: ProcessHarness, job: int) -> float:
    row = harness.wait_state(job, "done")
    return (row["started_at"] - row["enqueued_at"]).total_seconds()


def wait_for_idle_workers(harness: ProcessHarness) -> None:
    harness.assert_remains_true(
        lambda: harness.states().get("running") is None, IDLE_SECONDS, "the workers are idle"
    )


def enqueue_noop(**options: Any) -> int:
    notify._sent_at.clear()
    return int(noop.using(**options).enqueue().id)
