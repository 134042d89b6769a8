"""Measure what a backlog costs its neighbors: the other queues of a worker, and the other limit keys."""

import subprocess
import time
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from .bench import BenchmarkRun
from .project import ROOT, TIMEOUT_SECONDS, Project
from .rate_limits import count_busiest_second
from .server import analyze_tables
from .throughput import Window, wait_for

JOBS_PER_BACKLOG = 3000
WAITING_KEYS = (100, 10_000)


class Backlog(NamedTuple):
    """Jobs of a task in `benchmarks.sharing_jobs`, each of which sleeps for `milliseconds`."""

    task_name: str
    queue: str
    milliseconds: int

    def describe(self) -> str:
        """Return the task's rate, or else the length of its jobs."""
        rate = self.task_name.partition("rate_")[2]
        return f"`Rate({rate})`" if rate else f"Jobs of {self.milliseconds:,} ms"


class Case(NamedTuple):
    """A backlog whose starts are measured, and the backlogs that compete with it for slots."""

    measured: Backlog
    neighbors: Sequence[Backlog] = ()
    options: str = ""
    workers: int = 1

    def describe_neighbors(self) -> str:
        """Return the length of the neighbors' jobs, and where they wait."""
        if not self.neighbors:
            return "None"
        first, count = self.neighbors[0], len(self.neighbors)
        if first.queue == self.measured.queue:
            return f"{first.describe()} in the same queue"
        return f"{first.describe()} in " + (f"{count} other queues" if count > 1 else "another queue")


def build_neighbors(milliseconds: int, queues: int = 1) -> list[Backlog]:
    return [Backlog("unlimited", f"other{number}", milliseconds) for number in range(queues)]


RATE_14, RATE_100 = Backlog("rate_14", "measured", 0), Backlog("rate_100", "measured", 0)
SHORT = Backlog("unlimited", "measured", 20)
CASES = {
    "rate-14/alone": Case(RATE_14),
    "rate-14/20-ms": Case(RATE_14, build_neighbors(20)),
    "rate-14/300-ms": Case(RATE_14, build_neighbors(300)),
    "rate-14/1-s": Case(RATE_14, build_neighbors(1000)),
    "rate-14/same-queue": Case(RATE_14, [Backlog("unlimited", "measured", 300)]),
    "rate-14/three-workers": Case(RATE_14, build_neighbors(1000), workers=3),
    "rate-14/eight-queues": Case(RATE_14, build_neighbors(1000, queues=7)),
    "rate-14/strict-order": Case(RATE_14, build_neighbors(1000), "-Q measured,other0 --strict-order"),
    "rate-100/20-ms": Case(RATE_100, build_neighbors(20)),
    "rate-100/1-s": Case(RATE_100, build_neighbors(1000)),
    "short/1-s": Case(SHORT, build_neighbors(1000)),
    "short/one-slot": Case(SHORT, build_neighbors(1000), "--concurrency 1"),
    "short/eight-queues": Case(SHORT, build_neighbors(1000, queues=7)),
}


def measure_sharing(bench: BenchmarkRun) -> None:
    """Measure the starts of backlogs that share workers, and a limited job's pick-up while other keys wait."""
    cases = {f"sharing/{name}": partial(measure_starts, bench, name) for name in CASES}
    cases |= {f"sharing/keys/{keys}": partial(measure_pick_up, bench, keys) for keys in WAITING_KEYS}
    bench.run_rounds(cases, bench.sizes.sharing_rounds)


def measure_starts(bench: BenchmarkRun, name: str) -> None:
    """Record the starts per second of a case's measured backlog, and of its neighbors together."""
    case, project = CASES[name], bench.create_project("pgqueue")
    backlogs = [case.measured, *case.neighbors]
    run_command(project, "fill", *(",".join(map(str, (*backlog, JOBS_PER_BACKLOG))) for backlog in backlogs))
    analyze_tables(project.url)
    with project.run_workers(case.options, case.workers) as processes:
        wait_for(lambda: project.count_active_workers() == case.workers, processes)
        # The neighbors may take every slot before the first limited job is unblocked.
        window = Window(time.time() + 2 * bench.sizes.warm_up_seconds, 2 * bench.sizes.sample_seconds)
        time.sleep(window.end - time.time())
    records = project.read_records()
    measured = sorted(started_at for index, started_at in records if index == 0)
    bench.results.add(f"sharing/{name}", align_window(window, measured).calculate_rate(measured), "starts/s")
    bench.results.add(f"sharing/{name}/peak", count_busiest_second(measured), "starts/s")
    if case.neighbors:
        others = [started_at for index, started_at in records if index > 0]
        bench.results.add(f"sharing/{name}/neighbors", window.calculate_rate(others), "starts/s")


def align_window(window: Window, times: Sequence[float]) -> Window:
    """Move each end of the window back to an event, so that a low rate is not rounded to whole events."""
    start, end = (
        max((each for each in times if each <= edge), default=0) for edge in (window.start, window.end)
    )
    return Window(start, end - start) if 0 < start < end else window


def measure_pick_up(bench: BenchmarkRun, keys: int) -> None:
    """Record how long a new key's job waits after `enqueue_many()` and after a second `enqueue()`."""
    project = bench.create_project("pgqueue")
    run_command(project, "block_keys", keys)
    analyze_tables(project.url)
    with project.run_workers():
        run_command(project, "enqueue_for_new_keys", bench.sizes.latency_samples // 6 + 1)
    for value, started_at in project.read_records():
        if value:
            call = "enqueue-many" if value > 0 else "second-enqueue"
            bench.results.add(f"sharing/keys/{keys}/{call}", (started_at - abs(value)) * 1000, "ms")


def run_command(project: Project, name: str, *arguments: object) -> None:
    """Call a function of `benchmarks.sharing_jobs` in the project."""
    code = f"import django; django.setup(); from benchmarks import sharing_jobs; sharing_jobs.{name}(*{arguments!r})"
    command = [project.python, "-c", code]
    subprocess.run(command, cwd=ROOT, env=project.environment(), check=True, timeout=TIMEOUT_SECONDS)
