"""Scenarios that show how heartbeats, fencing tokens and idempotency keys address duplicate execution.

Based on the article "Your SKIP LOCKED Queue Can Run a Job Twice. Heartbeats and Fencing Tokens Make It Safe".
Subprocesses run `article_worker.py`, and gates simulate slow jobs.
"""

import json
import os
import sys
from pathlib import Path

from .. import article_worker
from ..context import ScenarioContext
from ..processes import Process
from ..scenario import Scenarios
from .article_sql import ATTEMPT_SCHEMA, ONE_JOB, set_up

scenarios = Scenarios("articles")

EFFECTS = "SELECT job_id, attempt, worker FROM lab_article_effect ORDER BY attempt"


@scenarios.add(
    "double-run", "An unfenced worker whose lease expires in the middle of a job: two effects for one job"
)
def double_run(lab: ScenarioContext) -> None:
    _enqueue(lab)
    _start(lab, "A")
    _until(lab, 1, "render")
    _start(lab, "B")
    _until(lab, 2, "render", "the lease expires in the middle of the job, and B claims attempt 2")
    _finish(lab, 1)
    job = lab.observer.run("SELECT state, attempt, worker FROM lab_article_job")
    lab.check("A has marked the job done, although B owns it", job == [["done", 2, None]], job)
    _finish(lab, 2)
    effects = lab.observer.run(EFFECTS)
    lab.check(
        "two side effects for one job: the double run happens", effects == [[1, 1, "A"], [1, 2, "B"]], effects
    )


@scenarios.add("heartbeat", "Fix 1: a heartbeat extends the lease of a slow job")
def heartbeat(lab: ScenarioContext) -> None:
    _enqueue(lab)
    _start(lab, "A", "--heartbeat")
    _until(lab, 1, "render")
    first_end = lab.observer.value("SELECT lease_until FROM lab_article_job WHERE id = 1")
    _start(lab, "B", "--heartbeat")
    lab.wait_for_query(
        "B has polled since the original lease expiry time",
        "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'article B' AND query_start > %s)",
        first_end,
    )
    lab.check_value(
        "the lease was renewed: still attempt 1", "SELECT attempt FROM lab_article_job WHERE id = 1", 1
    )
    _finish(lab, 1)
    effects = lab.observer.run(EFFECTS)
    lab.check("the slow job has finished once", effects == [[1, 1, "A"]], effects)


@scenarios.add(
    "heartbeat-is-not-enough", "A heartbeat alone does not stop a paused worker from writing a duplicate"
)
def heartbeat_is_not_enough(lab: ScenarioContext) -> None:
    _paused_after_the_last_check(lab, "--heartbeat")
    effects = lab.observer.run(EFFECTS)
    lab.check(
        "both the resumed worker and its replacement wrote the effect",
        effects == [[1, 1, "A"], [1, 2, "B"]],
        effects,
    )


@scenarios.add("fencing-token", "Fix 2: a fencing token rejects the paused worker's write")
def fencing_token(lab: ScenarioContext) -> None:
    _paused_after_the_last_check(lab, "--heartbeat", "--fence")
    effects = lab.observer.run(EFFECTS)
    lab.check("one effect, by the attempt that owns the job", effects == [[1, 2, "B"]], effects)
    mails = lab.observer.run("SELECT count(*) FROM lab_mails")
    lab.check(
        "but the mail, outside the transaction and keyed by the attempt, went out twice",
        mails == [[2]],
        mails,
    )


@scenarios.add(
    "idempotency-key",
    "Fix 3: a per-job idempotency key lets the receiver discard the duplicate",
)
def idempotency_key(lab: ScenarioContext) -> None:
    _paused_after_the_last_check(lab, "--heartbeat", "--fence", "--key")
    mails = lab.observer.run("SELECT key, sent FROM lab_mails")
    lab.check(
        "two requests reached the mail service, one mail went out", mails == [["receipt-job-1", 2]], mails
    )
    effects = lab.observer.run(EFFECTS)
    lab.check("one effect in the database", effects == [[1, 2, "B"]], effects)


def _paused_after_the_last_check(lab: ScenarioContext, *flags: str) -> None:
    _enqueue(lab)
    paused = _start(lab, "A", *flags)
    _open(lab, "render 1")
    _until(lab, 1, "finish", "A has passed its last check of the lease, and is about to finish")
    paused.freeze()
    lab.record.event("SIGSTOP to A: no heartbeat goes out")
    _start(lab, "B", *flags)
    _until(lab, 2, "render", "the lease expires, and B claims attempt 2")
    _finish(lab, 2)
    _open(lab, "finish 1")
    paused.thaw()
    lab.record.event("SIGCONT to A: the attempt resumes")
    lab.wait_for_query(
        "A has finished or abandoned its attempt",
        "SELECT EXISTS (SELECT FROM lab_marks WHERE generation = 1 AND point IN ('finished', 'lost'))",
    )


def _enqueue(lab: ScenarioContext) -> None:
    set_up(lab.observer, ATTEMPT_SCHEMA)
    lab.observer.run(ONE_JOB)


def _start(lab: ScenarioContext, name: str, *flags: str) -> Process:
    script = Path(article_worker.__file__)
    env = {**os.environ, "PGQUEUE_LAB_DSN": json.dumps(dict(lab.target.params))}
    process = lab.process(name, [sys.executable, str(script), name, *flags], env=env)
    lab.record.event(
        f"article_worker.py {' '.join((name, *flags))}: lease {article_worker.LEASE_SECONDS:g} s"
    )
    return process


def _until(lab: ScenarioContext, attempt: int, point: str, what: str = "") -> None:
    lab.wait_for_query(
        what or f"attempt {attempt} has reached {point!r}",
        "SELECT EXISTS (SELECT FROM lab_marks WHERE generation = %s AND point = %s)",
        attempt,
        point,
    )


def _open(lab: ScenarioContext, gate: str) -> None:
    lab.observer.run_unrecorded("INSERT INTO lab_gates VALUES (%s)", gate)


def _finish(lab: ScenarioContext, attempt: int) -> None:
    _open(lab, f"render {attempt}")
    _open(lab, f"finish {attempt}")
    _until(lab, attempt, "finished", f"attempt {attempt} has finished")
