"""Measure what a default worker costs while it has no jobs: its statements, its wake-ups and its memory."""

import re
import sys
import time
from functools import partial
from pathlib import Path

from testproject.lab.proxy import Proxy
from testproject.lab.target import Target

from .bench import BenchmarkRun
from .project import Project, list_process_tree
from .throughput import check_workers, wait_for


def measure_idle_worker(bench: BenchmarkRun) -> None:
    """Measure a new worker in each round."""
    if sys.platform != "linux":
        print("  Skipped, because only Linux reports the wake-ups of threads.")
        return
    bench.run_rounds({"idle": partial(measure_round, bench)}, bench.sizes.idle_rounds)


def measure_round(bench: BenchmarkRun) -> None:
    """Run one job, wait until the worker's polling has slowed down, and then watch the worker."""
    seconds = bench.sizes.idle_seconds
    with Proxy(Target.from_url(bench.copy("idle"))) as proxy:
        project = Project("pgqueue", proxy.target.url)
        project.call("fill", 1, "record_start")
        with project.run_workers() as (worker,):
            wait_for(project.read_records, [worker])
            time.sleep(bench.sizes.idle_warm_up_seconds)
            statements_before, wakeups_before = proxy.statement_count, count_wakeups(worker.pid)
            time.sleep(seconds)
            check_workers([worker])
            statements = proxy.statement_count - statements_before
            wakeups = count_wakeups(worker.pid) - wakeups_before
            pss = sum(process.memory_full_info().pss for process in list_process_tree(worker.pid))
    bench.results.add("idle/statements", statements / seconds, "statements/s")
    bench.results.add("idle/wake-ups", wakeups / seconds, "wake-ups/s")
    bench.results.add("idle/pss", pss / 2**20, "MiB")


def count_wakeups(pid: int) -> int:
    """Return the voluntary context switches of all threads in a process and its descendants."""
    # psutil's num_ctx_switches() covers only the main thread.
    return sum(
        int(re.findall(r"^voluntary_ctxt_switches:\s+(\d+)", status.read_text(), re.MULTILINE)[0])
        for process in list_process_tree(pid)
        for status in Path(f"/proc/{process.pid}/task").glob("*/status")
    )
