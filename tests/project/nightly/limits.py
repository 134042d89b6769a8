"""Soak-test concurrency limits with eight workers and five limit keys.

The periodic scan for blocked jobs is disabled, so a single missed unblock can stall a key permanently. The
exit code is 1 if a key stalls or exceeds its limit.

Run `python -m tests.project.nightly.limits`. PGQUEUE_SOAK_SECONDS sets the duration (default: 600).
"""

import os
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

from psycopg.conninfo import conninfo_to_dict

from django_pgqueue.db.notify import KEY_SEPARATOR
from testproject import MANAGE, embedded
from testproject.lab.target import Target, temporary_database
from tests.support.harness import ProcessHarness

ROOT = Path(__file__).parents[3]
SECONDS = float(os.environ.get("PGQUEUE_SOAK_SECONDS", "600"))
WORKERS = 8
CONCURRENCY_BY_KEY = {"one": 1, "another one": 1, "two": 2, "three": 3, "five": 5}
REFILL_SIZE, REFILL_THRESHOLD = 3000, 1000
MAX_STALLED_POLLS = 10  # Consecutive polls, one second apart. Workers can be slow under load.
INSERT_BLOCKED_JOBS = """
    INSERT INTO django_pgqueue_job (task, payload, state, limit_key, limit_concurrency)
    SELECT 'tests.integration.processes.tasks.noop', '{"args": [], "kwargs": {}}', 'blocked', %s, %s
    FROM generate_series(1, %s)
"""
COUNT_JOBS = """
    SELECT count(*) FILTER (WHERE state = 'blocked') AS blocked, count(*) FILTER (WHERE state <> 'blocked') AS held
    FROM django_pgqueue_job WHERE limit_key = %s AND state IN ('blocked', 'ready', 'running')
"""


def main() -> None:
    """Run the soak test in a temporary database."""
    server = embedded.database_url(ROOT / ".pgdata", os.environ.get("PGQUEUE_DATABASE_URL", ""))
    with (
        TemporaryDirectory(prefix="limits-") as folder,
        temporary_database(Target(params=conninfo_to_dict(server))) as database,
    ):
        harness = ProcessHarness(urlsplit(server)._replace(path=f"/{database.name}").geturl(), Path(folder))
        try:
            subprocess.run(
                [sys.executable, MANAGE, "migrate", "--verbosity", "0"], env=harness.environment, check=True
            )
            monitor_limits(harness)
        finally:
            harness.close()


def monitor_limits(harness: ProcessHarness) -> None:
    """Keep each limit key supplied with jobs, and exit with an error if one stalls or exceeds its limit."""
    workers = [
        harness.worker("--lease", "60", "--interval", "1", faults="no-sweep", wait=False)
        for _ in range(WORKERS)
    ]
    harness.wait_until_registered(*workers)
    stalled_polls = dict.fromkeys(CONCURRENCY_BY_KEY, 0)
    ends_at = time.monotonic() + SECONDS
    while time.monotonic() < ends_at:
        for key, concurrency in CONCURRENCY_BY_KEY.items():
            (counts,) = harness.sql(COUNT_JOBS, key)
            stalled_polls[key] = stalled_polls[key] + 1 if counts["blocked"] and not counts["held"] else 0
            if counts["held"] > concurrency:
                sys.exit(
                    f"{counts['held']} jobs of the key {key!r} are active, but its limit is {concurrency}"
                )
            if stalled_polls[key] > MAX_STALLED_POLLS:
                sys.exit(
                    f"the key {key!r} has stalled, with {counts['blocked']} jobs blocked\n{harness.logs()}"
                )
            if counts["blocked"] < REFILL_THRESHOLD:
                harness.sql(INSERT_BLOCKED_JOBS, key, concurrency, REFILL_SIZE)
                harness.sql("SELECT pg_notify('django_pgqueue_blocked', %s)", f"{KEY_SEPARATOR}{key}")
        time.sleep(1)
    lines = [line for worker in workers for line in worker.log_lines]
    if lines:
        sys.exit("\n".join(["the workers logged unexpected output:", *lines[:50]]))
    done = harness.states()["done"]
    sys.stdout.write(f"{done} jobs completed under {len(CONCURRENCY_BY_KEY)} limits, none stalled\n")


if __name__ == "__main__":
    main()
