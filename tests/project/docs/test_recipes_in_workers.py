"""The recipes keep their promises in real workers, also when a worker is stopped, killed or paused."""

import re
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from signal import SIGKILL, SIGSTOP, SIGTERM, Signals
from typing import Any

import pytest
from django.db import connection

from django_pgqueue.models import Job
from tests.support.harness import ProcessHarness, Worker

from .blocks import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.threads]
with_each_signal = pytest.mark.parametrize(
    "signal", [SIGTERM, SIGKILL, SIGSTOP], ids=lambda signal: signal.name
)


def start_worker(harness: ProcessHarness, *flags: str, **env: str) -> Worker:
    project = {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONPATH": str(harness.folder.parent)}
    return harness.worker("--shutdown-timeout", "0", "--lease", "3", *flags, env={**project, **env})


def run_until(harness: ProcessHarness, step: str, *flags: str, count: int = 1) -> Worker:
    """Start a worker, and wait until a job has paused at the `count`th matching statement or service call."""
    worker = start_worker(harness, *flags, PAUSE_AT=step, PAUSE_COUNT=str(count))
    harness.wait(lambda: bool(harness.notes(f"paused {worker.pid}")), harness.logs)
    return worker


def interrupt(harness: ProcessHarness, worker: Worker, signal: Signals) -> None:
    if signal == SIGSTOP:
        worker.freeze()
        # The next worker would do the same, but only after several seconds.
        harness.terminate(worker, "job")
    else:
        worker.send(signal)
        worker.wait()


def resume_stale_workers(harness: ProcessHarness, *workers: Worker) -> None:
    """Let each frozen worker continue its job, and wait until its write is rejected."""
    for worker in workers:
        if worker.returncode is None:
            harness.open(str(worker.pid))
            worker.thaw()
            harness.wait(
                lambda pid=worker.pid: any(
                    note["pid"] == pid for note in harness.notes("completion_rejected")
                ),
                harness.logs,
            )
    wait_until_idle(harness)


def wait_until_idle(harness: ProcessHarness) -> None:
    harness.wait(
        lambda: not Job.objects.unfinished().exists(), lambda: f"{harness.states()}\n{harness.logs()}"
    )
    assert set(harness.states()) == {"done"}, harness.logs()


def is_waiting_for_lock(harness: ProcessHarness) -> bool:
    return harness.count("pg_stat_activity", "datname = current_database() AND wait_event_type = 'Lock'") > 0


def call_and_disconnect(function: Callable[..., Any], *args: object) -> Any:
    try:
        return function(*args)
    finally:
        connection.close()


@with_each_signal
def test_interrupted_backfill_updates_each_row_once(open_recipe, harness, signal) -> None:
    shop = open_recipe("docs/recipes/backfill.md")
    shop.Customer.objects.bulk_create(shop.Customer() for _ in range(3200))
    shop.grant_points.enqueue()
    workers = []
    for deploy in (1, 2):
        workers.append(run_until(harness, 'UPDATE "shop_customer"', count=2))
        interrupt(harness, workers[-1], signal)
        assert shop.Customer.objects.filter(points=100).count() >= 500 * deploy

    shop.grant_points.enqueue()  # Someone starts the backfill a second time.
    start_worker(harness)
    wait_until_idle(harness)
    resume_stale_workers(harness, *workers)
    assert Counter(shop.Customer.objects.values_list("points", flat=True)) == {100: 3200}
    assert shop.Backfill.objects.get().is_done


def test_backfill_can_be_stopped_during_a_batch_and_continued(open_recipe, harness) -> None:
    (stop,) = re.findall(r"`(Backfill\.objects[^`]*)`", (ROOT / "docs/recipes/backfill.md").read_text())
    shop = open_recipe("docs/recipes/backfill.md")
    shop.Customer.objects.bulk_create(shop.Customer() for _ in range(3200))
    shop.grant_points.enqueue()
    worker = run_until(harness, 'UPDATE "shop_customer"', count=2)
    with ThreadPoolExecutor(1) as thread:
        update = thread.submit(call_and_disconnect, eval, stop, {"Backfill": shop.Backfill})
        harness.wait(lambda: is_waiting_for_lock(harness), "the update waits for the batch")
        harness.open(str(worker.pid))
    wait_until_idle(harness)
    assert update.result() == 1 and shop.Customer.objects.filter(points=0).exists()

    shop.Backfill.objects.update(is_done=False)
    shop.grant_points.enqueue()
    wait_until_idle(harness)
    assert Counter(shop.Customer.objects.values_list("points", flat=True)) == {100: 3200}


def test_200_slow_calls_share_few_connections(open_recipe, harness) -> None:
    shop = open_recipe("docs/recipes/slow-api-calls.md")
    (flags,) = re.findall(r"manage.py runworker (.*)", (ROOT / "docs/recipes/slow-api-calls.md").read_text())
    reviews = shop.Review.objects.bulk_create(shop.Review(text=f"text {number}") for number in range(200))
    shop.summarize.enqueue_many(review.pk for review in reviews)
    clients = "datname = current_database() AND backend_type = 'client backend'"
    own_connections = harness.count("pg_stat_activity", clients)

    def wait_with_few_connections(condition: Callable[[], bool]) -> None:
        def check() -> bool:
            is_met = condition()
            assert harness.count("pg_stat_activity", clients) - own_connections <= 25
            return is_met

        harness.wait(check, harness.logs)

    worker = start_worker(harness, "--lease", "60", *flags.split())
    wait_with_few_connections(lambda: len(harness.notes("called")) == 200)
    harness.open("answer")
    wait_with_few_connections(lambda: harness.states() == {"done": 200})
    assert all(review.summary == review.text.upper() for review in shop.Review.objects.all())
    assert len(harness.notes("called")) == 200
    assert "WARNING" not in worker.output
