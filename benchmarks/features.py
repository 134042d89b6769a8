"""Measure each feature at a small size and at a hundred times that, to show any cost per job that grows."""

import os
import subprocess
import sys
from functools import partial

from .bench import BenchmarkRun
from .mail_server import run_mail_server
from .project import ROOT
from .server import WORK

# The title and the small size of each case in `adapters.features`.
CASES = {
    "chain": ("A chain", 5),
    "group": ("A group with a join", 20),
    "graph": ("A graph with `after()`", 10),
    "growing_chain": ("Steps that each return a step", 5),
    "growing_tree": ("Steps that each return a group", 10),
    "compensation": ("A group with `on_failure`", 20),
    "counts": ("`get_workflow().counts`", 50),
    "cancel": ("`cancel()` of a chain", 50),
    "ordered": ("An ordered key", 10),
    "turns": ("Keys with five jobs each", 20),
    "once": ("Calls of `once()` in one job", 10),
    "fence_once": ("Calls of `fence_once()` in one job", 10),
    "spend": ("Calls of `spend()` in one job", 10),
    "late_results": ("A chain whose steps return after `complete()`", 5),
    "unique": ("Jobs with unique keys", 20),
    "new_limit": ("A backlog that gets a new limit", 20),
    "email": ("Emails with STARTTLS and 20 ms replies", 2),
}
# The same for workflows of tens of thousands of jobs, which take minutes.
LARGE_WORKFLOWS = {
    "newer_half_first": ("A group whose newer half finishes first", 400),
    "crawl": ("A crawl with `on_failure`", 200),
    "failed_fan_out": ("A failure before a group, and its retry", 400),
    "failed_chain": ("A failure at the start of a chain", 1500),
}
CASE_TIMEOUT_SECONDS = 400
WAIT_MILLISECONDS = 100
START_UP_TASKS = 10
START_UP = """
import django, sys, time
from django.conf import settings
apps = [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages", "sessions")]
settings.configure(
    INSTALLED_APPS=apps + ["django_pgqueue"] * len(sys.argv[1:]),
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "unused"}},
    TASKS={"default": {"BACKEND": "django_pgqueue.backend.PgQueueBackend"}},
)
django.setup()
list(map(__import__, sys.argv[1:]))
print(time.process_time())
"""


def measure_features(bench: BenchmarkRun) -> None:
    """Measure each case on a new default worker."""
    cases = {f"features/{name}": partial(measure_case, bench, name) for name in CASES}
    cases["features/email"] = partial(measure_email, bench)
    cases["features/wait"] = partial(measure_wait, bench)
    cases["features/start-up"] = partial(measure_start_up, bench)
    bench.run_rounds(cases, bench.sizes.rounds)


def measure_large_workflows(bench: BenchmarkRun) -> None:
    """Measure workflows that fail, grow or finish out of order, each on a new default worker."""
    cases = {f"features/{name}": partial(measure_case, bench, name) for name in LARGE_WORKFLOWS}
    bench.run_rounds(cases, bench.sizes.scaling_rounds)


def get_sizes(bench: BenchmarkRun, small: int) -> dict[str, int]:
    return {"small": small, "large": small * bench.sizes.feature_growth}


def measure_case(bench: BenchmarkRun, name: str, **environment: str) -> None:
    """Record the cost per job at both sizes, and the ratios."""
    project = bench.create_project("pgqueue")
    project.extra_environment = environment
    sizes = (CASES | LARGE_WORKFLOWS)[name][1], bench.sizes.feature_growth, bench.sizes.feature_repeats
    with project.run_workers() as (worker,):
        small, large = project.call("feature", name, *sizes, worker.pid, timeout=CASE_TIMEOUT_SECONDS)
    for cost in small:
        bench.results.add(f"features/{name}/{cost}/small", small[cost], "ms per job")
        bench.results.add(f"features/{name}/{cost}/large", large[cost], "ms per job")
        bench.results.add(f"features/{name}/{cost}/ratio", large[cost] / small[cost], "times")


def measure_email(bench: BenchmarkRun) -> None:
    """Also record the connections that the large batch of emails has opened."""
    with run_mail_server() as server:
        measure_case(
            bench, "email", BENCHMARK_SMTP_PORT=str(server.port), SSL_CERT_FILE=str(server.certificate)
        )
    earlier = server.messages - get_sizes(bench, CASES["email"][1])["large"]
    opened = sum(count >= earlier for count in server.connected_after)
    bench.results.add("features/email/connections", opened, "connections")


def measure_wait(bench: BenchmarkRun) -> None:
    """Record how late `wait()` returns for a short and a long job."""
    project = bench.create_project("pgqueue")
    with project.run_workers():
        project.call("wait", 0)  # The worker has started.
        for label, milliseconds in get_sizes(bench, WAIT_MILLISECONDS).items():
            bench.results.add(f"features/wait/{label}", project.call("wait", milliseconds), "% late")


def measure_start_up(bench: BenchmarkRun) -> None:
    """Record the CPU time to set up Django and declare tasks, relative to that of Django with only its admin."""

    def time_process(*modules: str) -> float:
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        return float(
            subprocess.check_output([sys.executable, "-c", START_UP, *modules], cwd=WORK, env=environment)
        )

    for label, count in get_sizes(bench, START_UP_TASKS).items():
        tasks = "".join(f"@task\ndef task_{number}(text): ...\n" for number in range(count))
        (WORK / f"{label}_tasks.py").write_text(f"from django_pgqueue import task\n{tasks}")
        pairs = [(time_process(f"{label}_tasks"), time_process()) for _ in range(bench.sizes.feature_repeats)]
        with_queue, baseline = map(min, zip(*pairs, strict=True))
        bench.results.add(f"features/start-up/{label}", with_queue / baseline, "times")
