"""Run the benchmarks. Set PGQUEUE_DATABASE_URL to a superuser's URL to use your own PostgreSQL server."""

import argparse
import time
from dataclasses import replace
from pathlib import Path

from .bench import QUICK, BenchmarkRun, WorkloadSizes
from .comparison import measure_celery, measure_comparison, measure_five_queries, measure_pick_up
from .durable import measure_answers, measure_delays, measure_steps
from .features import measure_features, measure_large_workflows
from .idle import measure_idle_worker
from .large_values import measure_large_values
from .memory import measure_memory
from .overhead import measure_overhead
from .rate_limits import measure_rate_limits
from .results import Results
from .scaling import measure_emails, measure_queues, measure_waiting_keys, measure_waiting_workflows
from .server import LATEST_RESULTS, server_url
from .sharing import measure_sharing
from .workloads import measure_mixed_jobs, measure_workloads

BENCHMARKS = {
    "workloads": measure_workloads,
    "mixed": measure_mixed_jobs,
    "comparison": measure_comparison,  # This chooses the tuned options for "pick-up".
    "five-queries": measure_five_queries,
    "pick-up": measure_pick_up,
    "celery": measure_celery,
    "overhead": measure_overhead,
    "features": measure_features,
    "large-workflows": measure_large_workflows,
    "steps": measure_steps,
    "answers": measure_answers,
    "delays": measure_delays,
    "memory": measure_memory,
    "large-values": measure_large_values,
    "idle": measure_idle_worker,
    "rate-limits": measure_rate_limits,
    "sharing": measure_sharing,
    "emails": measure_emails,
    "queues": measure_queues,
    "waiting-keys": measure_waiting_keys,
    "waiting-workflows": measure_waiting_workflows,
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run one small round, as a smoke test")
    parser.add_argument("--only", nargs="+", choices=BENCHMARKS, help="run only these benchmarks")
    parser.add_argument(
        "--rounds", type=int, help=f"the number of rounds (default: {WorkloadSizes().rounds})"
    )
    parser.add_argument("--output", type=Path, default=LATEST_RESULTS, help="where to save the samples")
    parser.add_argument("--resume", action="store_true", help="measure only what the output file lacks")
    options = parser.parse_args()

    sizes = QUICK if options.quick else WorkloadSizes()
    if options.rounds:
        sizes = replace(sizes, rounds=options.rounds)
    if options.resume:
        results = Results.load(options.output)
        if results.is_smoke_test != options.quick:
            parser.error(f"To resume {options.output}, use --quick only if its run did.")
    else:
        results = Results(is_smoke_test=options.quick)
        if options.output.exists():  # A forgotten --resume must not destroy a long run.
            options.output.replace(options.output.with_suffix(".previous.json"))
    results.is_complete = False

    bench = BenchmarkRun(server_url(), sizes, results, options.output)
    for name in options.only or BENCHMARKS:
        print(f"Running {name}", flush=True)
        start = time.monotonic()
        with bench.record_failure(name):
            BENCHMARKS[name](bench)
        print(f"Finished {name} in {time.monotonic() - start:.0f} s", flush=True)
    results.is_complete = not (options.only or bench.failures)
    results.save(options.output)
    if bench.failures:
        raise SystemExit(
            f"Failed: {', '.join(bench.failures)}. Add --resume to measure only what is missing."
        )


if __name__ == "__main__":
    main()
