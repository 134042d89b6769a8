"""Run the benchmarks. Set PGQUEUE_DATABASE_URL to a superuser's URL to use your own PostgreSQL server."""

from __future__ import annotations

import argparse
import time
from pathlib import Path

from .bench import QUICK, BenchmarkRun, WorkloadSizes
from .comparison import measure_celery, measure_comparison
from .memory import measure_memory
from .overhead import measure_overhead
from .publish import PUBLISHED_RESULTS, update_pages
from .rate_limits import measure_rate_limits
from .server import WORK, server_url

BENCHMARKS = {
    "comparison": measure_comparison,
    "celery": measure_celery,
    "overhead": measure_overhead,
    "memory": measure_memory,
    "rate-limits": measure_rate_limits,
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run one small round, as a smoke test")
    parser.add_argument(
        "--output", type=Path, default=WORK / "results.json", help="where to save the samples"
    )
    group = parser.add_mutually_exclusive_group()
    group.add_argument("--only", nargs="+", choices=BENCHMARKS, help="run only these benchmarks")
    group.add_argument("--publish", action="store_true", help="update the README and the documentation")
    options = parser.parse_args()

    bench = BenchmarkRun(server_url(), QUICK if options.quick else WorkloadSizes())
    if options.quick:
        bench.results.facts["warning"] = "**These figures come from a smoke test and are not meaningful.**"
    for name in options.only or BENCHMARKS:
        print(f"Running {name}", flush=True)
        start = time.monotonic()
        try:
            BENCHMARKS[name](bench)
        finally:
            bench.results.save(options.output)
        print(f"Finished {name} in {time.monotonic() - start:.0f} s", flush=True)
    if options.publish:
        bench.results.save(PUBLISHED_RESULTS)
        update_pages()


if __name__ == "__main__":
    main()
