"""Scenarios that demonstrate SKIP LOCKED, lease expiry and fencing on a minimal table.

Based on the article "PostgreSQL job queues with SKIP LOCKED and expiring leases".
"""

import threading
from typing import Any

from ..context import ScenarioContext
from ..scenario import Scenarios
from ..session import Session
from .article_sql import EXPIRE, GENERATION_CLAIM, GENERATION_COMPLETE, GENERATION_SCHEMA, TWO_JOBS, set_up

scenarios = Scenarios("articles")


@scenarios.add("skip-locked", "A locked job is skipped, not waited for, and claimed once its lock is gone")
def skip_locked(lab: ScenarioContext) -> None:
    locker, claimer = _two_jobs(lab)
    locker.run("BEGIN")
    locker.run("SELECT id FROM lab_article_job WHERE id = 1 FOR UPDATE")
    lab.wait_for_query(
        "the locker's transaction is open",
        "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = %s AND state = 'idle in transaction')",
        locker.application,
    )
    reply = claimer.run(GENERATION_CLAIM)
    lab.check("while job 1 is locked, the claim gets job 2 at generation 1", reply == [[2, 1]], reply)
    locker.run("ROLLBACK")
    reply = claimer.run(GENERATION_CLAIM)
    lab.check("after the rollback, the next claim gets job 1 at generation 1", reply == [[1, 1]], reply)


@scenarios.add("lease-and-reclaim", "An expired lease makes the job claimable again, at the next generation")
def lease_and_reclaim(lab: ScenarioContext) -> None:
    first, second = _two_jobs(lab)
    reply = first.run(GENERATION_CLAIM)
    lab.check("the first worker has job 1 at generation 1", reply == [[1, 1]], reply)
    second.run(GENERATION_CLAIM)
    reply = second.run(GENERATION_CLAIM)
    lab.check("while both leases hold, there is nothing to claim", reply == [], reply)
    first.run(EXPIRE, 1)
    reply = second.run(GENERATION_CLAIM)
    lab.check("after the expiry, the second worker has job 1 at generation 2", reply == [[1, 2]], reply)


@scenarios.add(
    "stale-completion", "A stale completion updates no rows, and the current owner's completion succeeds"
)
def stale_completion(lab: ScenarioContext) -> None:
    first, second = _two_jobs(lab)
    first.run(GENERATION_CLAIM)
    first.run(EXPIRE, 1)
    second.run(GENERATION_CLAIM)
    stale = first.run(GENERATION_COMPLETE, 1, 1)
    current = second.run(GENERATION_COMPLETE, 1, 2)
    lab.check("generation 1 changes 0 rows", stale == "UPDATE 0", stale)
    lab.check("generation 2 changes 1 row", current == "UPDATE 1", current)
    again = second.run(GENERATION_COMPLETE, 1, 2)
    lab.check("a completed job cannot be completed again", again == "UPDATE 0", again)


@scenarios.add("rolled-back-claim", "After a claim is rolled back, the next worker gets the same generation")
def rolled_back_claim(lab: ScenarioContext) -> None:
    first, second = _two_jobs(lab)
    first.run("BEGIN")
    reply = first.run(GENERATION_CLAIM)
    lab.check("inside its transaction, the first worker sees job 1 at generation 1", reply == [[1, 1]], reply)
    first.run("ROLLBACK")
    reply = second.run("SELECT state, generation, lease_until FROM lab_article_job WHERE id = 1")
    lab.check("other connections still see job 1 as ready", reply == [["ready", 0, None]], reply)
    reply = second.run(GENERATION_CLAIM)
    lab.check(
        "the second worker gets the same generation, so (id, generation) does not identify a claim",
        reply == [[1, 1]],
        reply,
    )


@scenarios.add("cancel-under-lock", "Cancelling a statement and rolling back unlocks the job")
def cancel_under_lock(lab: ScenarioContext) -> None:
    first, second = _two_jobs(lab)
    pid = first.value("SELECT pg_backend_pid()") if lab.place.pooled else first.raw.info.backend_pid
    first.run("BEGIN")
    if lab.place.pooled:  # A pooler pins the backend only during a transaction.
        pid = first.value("SELECT pg_backend_pid()")
    first.run("SELECT id FROM lab_article_job WHERE id = 1 FOR UPDATE")
    replies: list[Any] = []
    sleeper = threading.Thread(
        target=lambda: replies.append(first.run_unrecorded("SELECT pg_sleep(30)")), daemon=True
    )
    sleeper.start()
    lab.wait_for_query(
        "the first worker holds job 1 and is busy",
        "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE pid = %s AND wait_event = 'PgSleep')",
        pid,
    )
    reply = second.run(GENERATION_CLAIM)
    lab.check("a concurrent claim skips job 1", reply == [[2, 1]], reply)
    lab.observer.value("SELECT pg_cancel_backend(%s)", pid)
    sleeper.join(20)
    lab.check(
        "the statement was cancelled (SQLSTATE 57014)", replies == [{"error": "57014 QueryCanceled"}], replies
    )
    failed = first.run("SELECT 1")
    lab.check(
        "the aborted transaction accepts no further queries",
        failed == {"error": "25P02 InFailedSqlTransaction"},
        failed,
    )
    first.run("ROLLBACK")
    reply = second.run(GENERATION_CLAIM)
    lab.check("after the rollback, job 1 can be claimed, at generation 1", reply == [[1, 1]], reply)


def _two_jobs(lab: ScenarioContext) -> tuple[Session, Session]:
    """Create the table with two jobs, and return two connections."""
    first, second = lab.session("first"), lab.session("second")
    set_up(lab.observer, GENERATION_SCHEMA)
    lab.observer.run(TWO_JOBS)
    return first, second
