"""Eight workers, five limits and no sweep, for ten minutes: no key may stand still, and none exceed its limit.

`python -m tests.project.nightly.limits`; PGQUEUE_SOAK_SECONDS says for how long. Without the sweep a key
lives by the ends of
its jobs alone: one that is forgotten once, with jobs blocked and none in hand, is never asked again. The exit code is 1
then.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

from psycopg.conninfo import conninfo_to_dict

from testproject import MANAGE, embedded
from testproject.lab.target import Target, temporary_database
from tests.support.stage import ProcessHarness

ROOT = Path(__file__).parents[3]
SECONDS = float(os.environ.get("PGQUEUE_SOAK_SECONDS", "600"))
WORKERS = 8
CONCURRENCY_BY_KEY = {"one": 1, "another one": 1, "two": 2, "three": 3, "five": 5}
REFILL_SIZE, REFILL_THRESHOLD = 3000, 1000
MAX_STALLED_POLLS = 10  # in a row, a second apart: on a busy machine a worker may take a while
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
    """Run it in a database of its own, which is dropped at last."""
    server = embedded.database_url(ROOT / ".pgdata", os.environ.get("PGQUEUE_DATABASE_URL", ""))
    with (
        TemporaryDirectory(prefix="limits-") as folder,
        temporary_database(Target(params=conninfo_to_dict(server))) as database,
    ):
        stage = ProcessHarness(urlsplit(server)._replace(path=f"/{database.name}").geturl(), Path(folder))
        try:
            subprocess.run(
                [sys.executable, MANAGE, "migrate", "--verbosity", "0"], env=stage.environment, check=True
            )
            monitor_limits(stage)
        finally:
            stage.close()


def monitor_limits(stage: ProcessHarness) -> None:
    """Keep every key supplied, and look at it each second; leave with an error at the first that is wrong."""
    workers = [
        stage.worker("--lease", "60", "--interval", "1", faults="no-sweep", wait=False)
        for _ in range(WORKERS)
    ]
    stage.wait_until_registered(*workers)
    stalled_polls = dict.fromkeys(CONCURRENCY_BY_KEY, 0)
    ends_at = time.monotonic() + SECONDS
    while time.monotonic() < ends_at:
        for key, concurrency in CONCURRENCY_BY_KEY.items():
            (counts,) = stage.sql(COUNT_JOBS, key)
            stalled_polls[key] = stalled_polls[key] + 1 if counts["blocked"] and not counts["held"] else 0
            if counts["held"] > concurrency:
                sys.exit(f"{counts['held']} jobs of the key {key!r} are in hand, and {concurrency} may be")
            if stalled_polls[key] > MAX_STALLED_POLLS:
                sys.exit(f"the key {key!r} stands still, with {counts['blocked']} jobs blocked\n{stage.logs()}")
            if counts["blocked"] < REFILL_THRESHOLD:
                stage.sql(INSERT_BLOCKED_JOBS, key, concurrency, REFILL_SIZE)
                stage.sql("SELECT pg_notify('django_pgqueue_blocked', %s)", key)
        threading.Event().wait(1)
    lines = [line for worker in workers for line in worker.output.splitlines()[1:]]
    if lines:
        sys.exit("\n".join(["the workers had something to say:", *lines[:50]]))
    done = stage.states()["done"]
    sys.stdout.write(f"{done} jobs of {len(CONCURRENCY_BY_KEY)} limits, none stood still\n")


if __name__ == "__main__":
    main()
