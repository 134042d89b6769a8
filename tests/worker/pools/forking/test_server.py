"""With `--preload`, a fork server forks the children."""

import signal
import sys

import psutil
import pytest

from tests.support.harness import ProcessHarness, Worker
from tests.worker.subprocesses import LONG_LEASE_FLAGS, TASKS, is_running, start_process_worker

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="--preload requires Linux"),
]


def start_busy_worker(harness: ProcessHarness, *flags: str) -> tuple[Worker, psutil.Process, int]:
    """Return a worker, its fork server, and a job that runs until the gate "end" opens."""
    job = harness.enqueue(f"{TASKS}.hold", "end")
    worker = start_process_worker(harness, "--preload", *LONG_LEASE_FLAGS, *flags, wait=False)
    fork_server = psutil.Process(harness.wait_note("started", job)["pid"]).parent()
    assert fork_server.ppid() == worker.pid
    return worker, fork_server, job


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "flags"),
    [
        (signal.SIGKILL, []),
        pytest.param(signal.SIGKILL, ["--batch"], marks=pytest.mark.nightly),
        pytest.param(signal.SIGSTOP, [], marks=pytest.mark.nightly),
    ],
)
def test_worker_exits_with_status_1_if_the_fork_server_dies(
    harness: ProcessHarness, number: int, flags: list[str]
) -> None:
    worker, fork_server, job = start_busy_worker(harness, *flags)
    processes = [fork_server, *fork_server.children()]
    fork_server.send_signal(number)

    assert worker.wait() == 1, worker.output
    assert worker.output.count("The fork server, which forks the children, has died") == 1
    assert "Traceback" not in worker.output
    assert not any(is_running(process.pid) for process in processes)
    assert len(harness.failures(job)) == 1
    assert harness.job(job)["state"] in ("ready", "scheduled")


@pytest.mark.slow
def test_fork_server_and_children_die_with_the_worker(harness: ProcessHarness) -> None:
    worker, fork_server, _ = start_busy_worker(harness)
    assert fork_server.num_threads() == 1
    processes = [fork_server, *fork_server.children()]
    for process in processes:
        process.suspend()  # Now only the kernel can end them.
    worker.send(signal.SIGKILL)
    harness.wait(lambda: not any(is_running(process.pid) for process in processes), "all have died")


def test_job_finishes_if_every_process_receives_sigterm(harness: ProcessHarness) -> None:
    worker, fork_server, job = start_busy_worker(harness)
    for process in [*fork_server.children(), fork_server, fork_server.parent()]:
        process.terminate()
    worker.wait_for_output("Stopping")
    harness.open("end")

    assert worker.wait() == 0, worker.output
    assert harness.job(job)["state"] == "done"
