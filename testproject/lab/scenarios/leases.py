"""Scenarios for how django_pgqueue handles late completions, cancellation and rolled-back claims."""

import threading
from datetime import timedelta
from typing import Any

from django.db import connections, transaction

from django_pgqueue import operations
from django_pgqueue.constants import LEASE, FencingMode
from django_pgqueue.jobs import claim, reclaim
from django_pgqueue.jobs.claim import ClaimFilter
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.models import Rejection
from testproject import consumer

from .. import invariants
from ..context import ScenarioContext
from ..scenario import Scenarios
from ..target import ALIAS

scenarios = Scenarios("articles")

SHORT = timedelta(milliseconds=150)


@scenarios.add(
    "late-completion",
    "A completion after lease expiry is accepted by token fencing and rejected by strict fencing",
)
def late_completion(lab: ScenarioContext) -> None:
    lab.enqueue("plain", 2)
    for fencing, verdict, state in (
        (FencingMode.TOKEN, "accepted", "done"),
        (FencingMode.STRICT, "expired", "running"),
    ):
        lease = _claim(lab, "A", lease=SHORT)._replace(fencing=fencing)
        lab.wait_for_query(
            f"the lease on job {lease.job_id} has expired by the database's clock",
            "SELECT lease_until < clock_timestamp() FROM django_pgqueue_job WHERE id = %s",
            lease.job_id,
        )
        reply = _complete(lab, lease, f", fencing={str(fencing)!r}")
        lab.check(f"under {fencing} fencing the verdict is {verdict}", reply == verdict, reply)
        lab.check_value(
            f"and the job is {state}",
            f"SELECT state FROM django_pgqueue_job WHERE id = {lease.job_id}",
            state,
        )
    _check_rejections(lab, [["complete", "expired", 1, 1]])
    invariants.check(lab, ended=False)


@scenarios.add("stale-writes", "Every write by a stale worker is rejected and recorded")
def stale_writes(lab: ScenarioContext) -> None:
    lab.enqueue("plain")
    old = _claim(lab, "A", lease=SHORT)
    lab.wait_for_query(
        "the lease has expired",
        "SELECT lease_until < statement_timestamp() FROM django_pgqueue_job WHERE id = 1",
    )
    (new,) = reclaim.reclaim(worker="worker-B", using=ALIAS)
    lab.record.call("reclaim.reclaim(worker='worker-B')", _describe_lease(new))
    lab.check("the job is reclaimed at generation 2", new.generation == 2, new.generation)
    renewal = consumer.renew([old], using=ALIAS)
    lab.record.call("consumer.renew([generation 1])", [str(lost.verdict) for lost in renewal.lost])
    error = RuntimeError("too late")
    replies = [
        _complete(lab, old),
        _call(lab, "consumer.fail(generation 1)", consumer.fail(old, error, using=ALIAS)),
        _call(lab, "consumer.release(generation 1)", consumer.release(old, using=ALIAS)),
    ]
    lab.check("complete, fail and release are superseded", replies == ["superseded"] * 3, replies)
    reply = _complete(lab, new)
    lab.check("the owner's completion is accepted", reply == "accepted", reply)
    reply = _complete(lab, new)
    lab.check("repeating the completion returns already_accepted", reply == "already_accepted", reply)
    _check_rejections(
        lab, [[action, "superseded", 1, 2] for action in ("renew", "complete", "fail", "release")]
    )
    invariants.check(lab)


@scenarios.add("lost-claim-commit", "After a rolled-back claim, the worker ID identifies the job's owner")
def lost_claim_commit(lab: ScenarioContext) -> None:
    lab.enqueue("plain")
    with transaction.atomic(using=ALIAS):
        (first,) = claim.claim(worker="worker-A", claim_filter=ClaimFilter(queues=["default"]), using=ALIAS)
        lab.record.call("claim.claim(worker='worker-A'), not committed", _describe_lease(first))
        transaction.set_rollback(True, using=ALIAS)
    lab.record.event("the claim is rolled back")
    second = _claim(lab, "B")
    lab.check("worker B gets the same generation", second.generation == first.generation, second.generation)
    orphaned = claim.find_orphaned_leases(worker="worker-A", known=[], lease=second.duration, using=ALIAS)
    lab.record.call("claim.find_orphaned_leases(worker='worker-A')", len(orphaned))
    lab.check("worker A finds no leases under its ID", orphaned == [], len(orphaned))
    invariants.check(lab, ended=False)


@scenarios.add(
    "cancel-while-claimed", "Cancelling a job waits for an uncommitted claim, then notifies the owner"
)
def cancel_while_claimed(lab: ScenarioContext) -> None:
    lab.enqueue("plain")
    replies: list[Any] = []

    def cancel() -> None:
        replies.append(operations.cancel(1, using=ALIAS).message)
        connections[ALIAS].close()

    with transaction.atomic(using=ALIAS):
        (lease,) = claim.claim(worker="worker-A", claim_filter=ClaimFilter(queues=["default"]), using=ALIAS)
        lab.record.call("claim.claim(worker='worker-A'), not committed", _describe_lease(lease))
        canceller = threading.Thread(target=cancel, daemon=True)
        canceller.start()
        lab.wait_for_query(
            "operations.cancel(1) waits for the claim's row lock",
            "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() "
            "AND wait_event = 'transactionid')",
        )
    canceller.join(20)
    lab.record.call("operations.cancel(1)", replies)
    lab.check(
        "the claim committed first, so cancellation is requested",
        replies == ["cancellation requested"],
        replies,
    )
    renewal = consumer.renew([lease], using=ALIAS)
    lab.record.call("consumer.renew([generation 1])", {"cancel_requested": len(renewal.cancel_requested)})
    lab.check("the next heartbeat reports the cancellation request", lease.key in renewal.cancel_requested)
    invariants.check(lab, ended=False)


def _claim(lab: ScenarioContext, letter: str, *, lease: timedelta = LEASE.default) -> Lease:
    (claimed,) = claim.claim(
        worker=f"worker-{letter}", claim_filter=ClaimFilter(queues=["default"]), lease=lease, using=ALIAS
    )
    lab.record.call(
        f"claim.claim(worker='worker-{letter}', lease={lease.total_seconds():g} s)", _describe_lease(claimed)
    )
    return claimed


def _complete(lab: ScenarioContext, lease: Lease, how: str = "") -> str:
    return _call(
        lab,
        f"consumer.complete(job {lease.job_id}, generation {lease.generation}{how})",
        consumer.complete(lease, using=ALIAS),
    )


def _call(lab: ScenarioContext, text: str, verdict: object) -> str:
    lab.record.call(text, str(verdict))
    return str(verdict)


def _describe_lease(lease: Lease) -> dict[str, object]:
    return {"job_id": lease.job_id, "generation": lease.generation, "worker": lease.worker}


def _check_rejections(lab: ScenarioContext, expected: list[list[object]]) -> None:
    rows = lab.observer.run(
        "SELECT action, verdict, generation, current_generation FROM django_pgqueue_rejection ORDER BY id"
    )
    lab.check("exactly the expected rejections are recorded", rows == expected, rows)
    lab.check(
        "each rejection records the worker and how late the write was",
        not Rejection.objects.using(ALIAS).filter(late_by=None).exists()
        and not Rejection.objects.using(ALIAS).exclude(worker="worker-A").exists(),
    )
