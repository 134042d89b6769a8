"""Check that updating a job does not write its payload to the WAL again.

For an update within a page, PostgreSQL omits the unchanged prefix and suffix of the row. Updating a column
after the payload, where new columns are added, would therefore log the whole payload.
"""

import pytest

from django_pgqueue.jobs import claim, finish, outcomes, renew
from django_pgqueue.jobs.claim import ClaimFilter
from django_pgqueue.jobs.enqueue import enqueue
from django_pgqueue.jobs.enqueue_request import EnqueueRequest
from tests.integration.plans.explain import Plan, explain

PAYLOAD_BYTES = 600  # Larger than the rest of the WAL record.
JOBS = 12  # Enough that at least one job has space for all its row versions on its page.
pytestmark = pytest.mark.django_db


def test_job_updates_do_not_rewrite_payload_to_wal() -> None:
    each = [measure_job_wal() for _ in range(JOBS)]
    least = {name: min(written[name] for written in each) for name in each[0]}
    assert max(least.values()) < PAYLOAD_BYTES, least


def measure_job_wal() -> dict[str, int]:
    payload = f'{{"args": ["{"x" * PAYLOAD_BYTES}"], "kwargs": {{}}}}'
    one = EnqueueRequest(
        task="t", payload=payload, queue="default", priority=0, max_attempts=5, backend="default"
    )
    enqueue(one, notify=False, using="default")
    plans: dict[str, Plan] = {
        "claim": explain(
            lambda: claim.claim(worker="w", claim_filter=ClaimFilter(queues=["default"])), using="default"
        )
    }
    held = claim.claim(worker="w", claim_filter=ClaimFilter(queues=["default"]))
    plans["renew"] = explain(lambda: renew.extend_leases(held, using="default"), using="default")
    completions = [outcomes.AttemptOutcome.done(lease) for lease in held]
    plans["end"] = explain(lambda: finish.save_outcomes(completions, using="default"), using="default")
    assert {name: plan.rows for name, plan in plans.items()} == dict.fromkeys(plans, 1)
    return {name: plan.wal_bytes for name, plan in plans.items()}
