"""Count the buffers that the main statements access in a large table. Unlike timings, these counts are
reproducible.

`python -m benchmarks.buffers COMMAND` uses PGQUEUE_DATABASE_URL and prints JSON. Each statement is captured,
rolled back and repeated under EXPLAIN.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from .bench import BenchmarkRun
from .project import ROOT
from .rows import insert

QUEUE = "default"
WORKER = "buffers-0123456789"


def buffers(bench: BenchmarkRun) -> None:
    """Count buffers in a table with finished, ready, scheduled and running jobs."""
    if "buffers of" in bench.results.notes:
        return  # they do not change from round to round
    many = bench.sizes.history
    running = many // 50
    url = bench.copy("big")
    insert(url, {"done": many, "ready": many + running, "scheduled": many})
    _run_subprocess(url, "run", str(running))
    insert(url, {})
    record_buffers(bench, url, "in_large_table")
    bench.results.notes["buffers of"] = f"{many:,} done, ready and scheduled each, {running:,} running"


def record_buffers(bench: BenchmarkRun, url: str, command: str) -> None:
    """Run a command in a subprocess and record its buffer counts."""
    found = bench.results.notes.setdefault("buffers", {})
    found.update(_run_subprocess(url, command))
    print("  buffers:", found, flush=True)


def _run_subprocess(url: str, *arguments: str) -> Any:
    settings = {"PGQUEUE_DATABASE_URL": url, "DJANGO_SETTINGS_MODULE": "benchmarks.adapters.pgqueue"}
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.buffers", *arguments],
        cwd=ROOT,
        env={**os.environ, **settings},
        stdout=subprocess.PIPE,
        check=True,
    )
    return json.loads(done.stdout)


def count_update_buffers(work: Callable[[], object]) -> int:
    """Return the buffer count of the single UPDATE that `work` executes, and roll it back."""
    from django.db import connection, transaction

    sent: list[tuple[str, Any]] = []

    def catch(execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any) -> Any:
        sent.append((sql, params))
        return execute(sql, params, many, context)

    with transaction.atomic(), connection.execute_wrapper(catch):
        work()
        transaction.set_rollback(True)
    ((sql, params),) = [item for item in sent if "UPDATE django_pgqueue_job" in item[0]]
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {sql}", params)
        found = cursor.fetchone()[0]
        transaction.set_rollback(True)
    plan = (json.loads(found) if isinstance(found, str) else found)[0]["Plan"]
    return int(plan["Shared Hit Blocks"] + plan["Shared Read Blocks"])


def run(count: str) -> None:
    """Claim `count` jobs in batches to reproduce the physical row layout that workers create."""
    from django_pgqueue.jobs.claim import claim

    for number in range(int(count) // 100):
        claim(worker=f"worker-{number % 20}", queues=[QUEUE], limit=100, lease=timedelta(days=1))


def in_large_table() -> dict[str, int]:
    """Return the buffers of each main statement."""
    from django_pgqueue.jobs import finish, outcomes
    from django_pgqueue.jobs.claim import claim, extend_leases, reclaim
    from django_pgqueue.maintenance.promote import promote_due_jobs

    held = claim(worker=WORKER, queues=[QUEUE], limit=50, lease=timedelta(days=1))
    endings = [outcomes.AttemptOutcome.done(lease) for lease in held]
    return {
        "claim 1": count_update_buffers(lambda: claim(worker=WORKER, queues=[QUEUE], limit=1)),
        "claim 50": count_update_buffers(lambda: claim(worker=WORKER, queues=[QUEUE], limit=50)),
        "complete 50": count_update_buffers(lambda: finish.save_outcomes(endings, using="default")),
        "renew 50": count_update_buffers(lambda: extend_leases(held, using="default")),
        "idle promotion": count_update_buffers(promote_due_jobs),
        "reclaim probe": count_update_buffers(lambda: reclaim(worker=WORKER, queues=[QUEUE], limit=50)),
    }


def under_snapshot() -> dict[str, int]:
    """Return the buffers of a claim with the position hint, and without, after many jobs have passed."""
    from django.db.models import Max

    from django_pgqueue.constants import FINISHED_STATES
    from django_pgqueue.jobs.claim import claim
    from django_pgqueue.models import Job

    last = Job.objects.filter(state__in=FINISHED_STATES).aggregate(last=Max("pk"))["last"]
    hint = {QUEUE: (0, last)}
    return {
        "claim 1 after 100k jobs under a snapshot": count_update_buffers(
            lambda: claim(worker=WORKER, queues=[QUEUE], limit=1, after=hint)
        ),
        "the same without the position hint": count_update_buffers(
            lambda: claim(worker=WORKER, queues=[QUEUE], limit=1)
        ),
    }


if __name__ == "__main__":
    import django

    django.setup()
    commands = {"run": run, "in_large_table": in_large_table, "under_snapshot": under_snapshot}
    print(json.dumps(commands[sys.argv[1]](*sys.argv[2:])))
