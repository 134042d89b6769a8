"""The query plan for recording a batch of failed attempts."""

import pytest

from django_pgqueue.jobs import claim, outcomes
from django_pgqueue.jobs.claim import ClaimSize
from django_pgqueue.jobs.finish import save_failures_and_events
from django_pgqueue.tracebacks import format_exception_as_text
from tests.integration.plans.explain import explain
from tests.support.jobs import new_job

JOBS = 50


@pytest.mark.django_db
def test_failure_batch_is_inserted_without_table_reads() -> None:
    for _ in range(JOBS):
        new_job()
    error = format_exception_as_text(LookupError("no such order"))
    ended = [
        outcomes.AttemptOutcome.failed(lease, error, None)
        for lease in claim.claim(worker="w", size=ClaimSize(limit=JOBS))
    ]
    accepted = {outcome.lease.key: ("failed", None) for outcome in ended}
    plan = explain(lambda: save_failures_and_events(ended, accepted, using="default"), using="default")
    assert {node["Node Type"] for node in plan.nodes()} == {"ModifyTable", "Function Scan"}
    assert plan.buffers < 10 * JOBS, plan
