"""Invariants checked after each fault: those of the queue's tables, plus checks on the lab's own tables."""

from datetime import timedelta

from .context import ScenarioContext
from .queue_invariants import INVARIANTS, Invariant
from .session import Session
from .waiting import WaitTimeout, until

MAX_REPORTED_IDS = 20
SETTLE_WITHIN = timedelta(seconds=10)

# The valid transitions, as (old state, new state, generation increment).
ALLOWED = """
    ('scheduled', 'ready', 0), ('ready', 'running', 1), ('running', 'running', 1), ('running', 'failed', 0),
    ('running', 'done', 0), ('running', 'scheduled', 0), ('running', 'ready', 0), ('ready', 'cancelled', 0),
    ('scheduled', 'cancelled', 0), ('running', 'cancelled', 0), ('failed', 'ready', 0), ('cancelled', 'ready', 0),
    ('done', 'ready', 0), ('scheduled', 'blocked', 0), ('blocked', 'ready', 0), ('blocked', 'scheduled', 0),
    ('blocked', 'cancelled', 0), ('ready', 'scheduled', 0), ('running', 'blocked', 0), ('failed', 'blocked', 0),
    ('cancelled', 'blocked', 0), ('done', 'blocked', 0)
"""

LAB_INVARIANTS = (
    Invariant(
        name="allowed-changes",
        text="Every state transition is valid, and generations never decrease",
        statement=f"""SELECT job_id AS id FROM lab_history
            WHERE (was, state, generation - was_generation) NOT IN ({ALLOWED})""",
    ),
    Invariant(
        name="one-accepted-outcome",
        text="At most one outcome was accepted per job and generation",
        statement="""SELECT job_id AS id FROM lab_history WHERE was = 'running' AND state <> 'running'
            GROUP BY job_id, generation HAVING count(*) > 1""",
    ),
    Invariant(
        name="one-accepted-completion",
        text="At most one completion was accepted per job",
        statement="""SELECT job_id AS id FROM lab_history WHERE state = 'done'
            GROUP BY job_id HAVING count(*) > 1""",
    ),
    Invariant(
        name="fenced-by-owner",
        text="Fenced effects were written by the owner only",
        statement="""SELECT job_id AS id FROM lab_effects
            WHERE kind <> 'plain' AND generation IS DISTINCT FROM owner""",
    ),
    Invariant(
        name="transactional-exactly-once",
        text="Transactional effects happened exactly once for each completed job, and for no other",
        statement="""SELECT j.id FROM django_pgqueue_job AS j LEFT JOIN lab_effects AS e
            ON e.job_id = j.id AND e.kind IN ('transactional', 'completing')
            WHERE j.task LIKE '%.transactional' OR j.task LIKE '%.fenced'
            GROUP BY j.id, j.state HAVING count(e.n) <> (j.state = 'done')::int""",
    ),
    Invariant(
        name="owner-not-rejected",
        text="No rejected completion came from the generation that completed the job",
        statement="""SELECT r.job_id AS id FROM django_pgqueue_rejection AS r
            JOIN django_pgqueue_job AS j ON j.id = r.job_id
            WHERE r.action = 'complete' AND j.state = 'done' AND r.generation = j.generation
              AND r.claimed_at = j.last_attempted_at""",
    ),
)

_BUSY_CONNECTIONS = """
    SELECT count(*) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid() AND application_name LIKE 'pgqueue %%'
      AND state IS DISTINCT FROM 'idle' AND backend_type = 'client backend'
"""


def check(lab: ScenarioContext, *, ended: bool = True) -> None:
    """Check all invariants and that no transaction is left open. With `ended`, all jobs must be finished."""
    facts = lab.observer
    for invariant in (*INVARIANTS, *LAB_INVARIANTS):
        broken = _find_violations(facts, invariant)
        lab.check(
            f"{invariant.name}: {invariant.text}",
            not broken,
            {"ids": broken[:MAX_REPORTED_IDS], "count": len(broken)},
        )
    if ended:
        unfinished = facts.value(
            "SELECT count(*) FROM django_pgqueue_job WHERE state IN ('scheduled', 'blocked', 'ready', 'running')"
        )
        lab.check("every job has finished", unfinished == 0, unfinished)
    try:
        until(
            lambda: facts.value(_BUSY_CONNECTIONS) == 0, "worker connections are idle", within=SETTLE_WITHIN
        )
        settled = True
    except WaitTimeout:
        settled = False
    lab.check(
        "all worker connections are idle, with no open transaction",
        settled,
        None
        if settled
        else facts.run_unrecorded(
            "SELECT application_name, state, wait_event, query FROM pg_stat_activity"
            " WHERE datname = current_database() AND state <> 'idle' AND pid <> pg_backend_pid()"
        ),
    )


def _find_violations(facts: Session, invariant: Invariant) -> list[int]:
    return [row[0] for row in facts.raw.execute(invariant.statement).fetchall()]
