"""Compares the query plans of the articles' claim and django_pgqueue's claim with many finished jobs."""

import json
from typing import Any

from django.db import connections

from django_pgqueue.jobs import claim
from django_pgqueue.jobs.claim import ClaimFilter

from ..context import ScenarioContext
from ..scenario import Scenarios
from ..session import Session
from ..target import ALIAS
from .article_sql import GENERATION_CLAIM, GENERATION_INDEXES, GENERATION_SCHEMA, set_up

scenarios = Scenarios("plans")

DONE = 200_000
BUDGET = 30


@scenarios.add(
    "claim-plan", f"The articles' claim scans {DONE:,} finished jobs; ours reads at most {BUDGET} pages"
)
def claim_plan(lab: ScenarioContext) -> None:
    session = lab.observer
    set_up(session, GENERATION_SCHEMA)
    payload = """'{"order_id": 42}'"""
    session.run(
        "INSERT INTO lab_article_job (state, generation, payload)"
        f" SELECT 'done', 1, {payload} FROM generate_series(1, {DONE})"
    )
    session.run(f"INSERT INTO lab_article_job (payload) SELECT {payload} FROM generate_series(1, 1000)")
    session.run(
        "INSERT INTO django_pgqueue_job (task, state, generation, worker_ids, finished_at, payload)"
        f" SELECT 'x', 'done', 1, '{{w}}', now(), {payload} FROM generate_series(1, {DONE})"
    )
    session.run(
        f"INSERT INTO django_pgqueue_job (task, payload) SELECT 'x', {payload} FROM generate_series(1, 1000)"
    )
    session.run("VACUUM (ANALYZE) lab_article_job")
    session.run("VACUUM (ANALYZE) django_pgqueue_job")
    combined, combined_nodes = _plan(lab, session, "the articles' combined claim", GENERATION_CLAIM)
    ours, our_nodes = _plan(lab, session, "the package's claim", _our_claim(session))
    lab.check(
        "the combined claim uses neither partial index",
        not GENERATION_INDEXES & set(combined_nodes),
        combined_nodes,
    )
    lab.check("the package's claim uses pgqueue_job_ready", "pgqueue_job_ready" in our_nodes, our_nodes)
    lab.check(f"the package's claim touches at most {BUDGET} buffers", ours <= BUDGET, ours)
    lab.check("the combined claim touches more than 50 times as many", combined > 50 * ours, [combined, ours])
    lab.check_value(
        "both plans were rolled back", "SELECT count(*) FROM lab_article_job WHERE state = 'running'", 0
    )


def _our_claim(session: Session) -> str:
    """Capture and return the SQL that django_pgqueue executes to claim a job."""
    caught: list[str] = []

    def catch(execute: Any, statement: str, parameters: Any, many: bool, context: Any) -> Any:
        cursor = context["cursor"].cursor
        caught.append(_mogrified(cursor, statement, parameters))
        return execute(statement, parameters, many, context)

    with connections[ALIAS].execute_wrapper(catch):
        # No such queue: nothing is claimed, and only the statement's text is wanted.
        claim.claim(worker="worker-A", claim_filter=ClaimFilter(queues=["no such queue"]), using=ALIAS)
    return caught[-1].replace("no such queue", "default")


def _mogrified(cursor: Any, statement: str, parameters: Any) -> str:
    import psycopg

    with psycopg.ClientCursor(cursor.connection) as client:
        return client.mogrify(statement, parameters)


def _plan(lab: ScenarioContext, session: Session, name: str, statement: str) -> tuple[int, list[str]]:
    session.run_unrecorded("BEGIN")
    text = f"EXPLAIN (ANALYZE, BUFFERS, COSTS OFF, FORMAT JSON) {statement}"
    lab.record.announce_statement("facts", text)
    reply = session.run_unrecorded(text)
    session.run_unrecorded("ROLLBACK")
    plan = reply[0][0] if isinstance(reply[0][0], list) else json.loads(reply[0][0])
    top = plan[0]["Plan"]
    buffers = top["Shared Hit Blocks"] + top["Shared Read Blocks"]
    indexes = sorted(set(_indexes(top)))
    lab.record.statement("facts", text, {"indexes": indexes})
    lab.record.measurement(f"{name}: buffers", buffers)
    lab.record.measurement(f"{name}: milliseconds", plan[0]["Execution Time"])
    return buffers, indexes


def _indexes(node: dict[str, Any]) -> list[str]:
    found = [node["Index Name"]] if "Index Name" in node else []
    for child in node.get("Plans", []):
        found += _indexes(child)
    return found
