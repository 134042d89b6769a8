"""Scenarios for how django_pgqueue handles late completions, cancellation and rolled-back claims."""

from __future__ import annotations

import threading
from datetime import timedelta
from typing import Any

from django.db import connections, transaction

from django_pgqueue import consumer
from django_pgqueue.constants import LEASE, Fencing
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.lease import Lease
from django_pgqueue.models import Rejection
from django_pgqueue.operations import transitions

from ..context import ScenarioContext
from ..scenario import Scenarios
from ..target import ALIAS

scenarios = Scenarios("articles")

SHORT = timedelta(milliseconds=150)


@scenarios.add(
    "late-completion",
    "A completion after lease expiry is accepted by token fencing and rejected by strict fencing",
)
def late_completion(stage: ScenarioContext) -> None:
    stage.enqueue("plain", 2)
    for fencing, verdict, state in (
        (Fencing.TOKEN, "accepted", "done"),
        (Fencing.STRICT, "expired", "running"),
    ):
        lease = _claim(stage, "A", lease=SHORT)._replace(fencing=fencing)
        stage.wait_for_query(
            f"the lease on job {lease.job_id} has expired by the database's clock",
            "SELECT lease_until < clock_timestamp() FROM django_pgqueue_job WHERE id = %s",
            lease.job_id,
        )
        reply = _complete(stage, lease, f", fencing={str(fencing)!r}")
        stage.check(f"under {fencing} fencing the verdict is {verdict}", reply == verdict, reply)
        stage.check_value(
            f"and the job is {state}",
            f"SELECT state FROM django_pgqueue_job WHERE id = {lease.job_id}",
            state,
        )
    _check_rejections(stage, [["complete", "expired", 1, 1]])


@scenarios.add("stale-writes", "Every write by a stale worker is rejected and recorded")
def stale_writes(stage: ScenarioContext) -> None:
    stage.enqueue("plain")
    old = _claim(stage, "A", lease=SHORT)
    stage.wait_for_query(
        "the lease has expired",
        "SELECT lease_until < statement_timestamp() FROM django_pgqueue_job WHERE id = 1",
    )
    (new,) = claim.reclaim(worker="worker-B", using=ALIAS)
    stage.record.call("claim.reclaim(worker='worker-B')", _describe_lease(new))
    stage.check("the job is reclaimed at generation 2", new.generation == 2, new.generation)
    renewal = claim.renew([old], using=ALIAS)
    stage.record.call("claim.renew([generation 1])", [str(lost.verdict) for lost in renewal.lost])
    error = RuntimeError("too late")
    replies = [
        _complete(stage, old),
        _call(stage, "consumer.fail(generation 1)", consumer.fail(old, error, using=ALIAS)),
        _call(stage, "consumer.release(generation 1)", consumer.release(old, using=ALIAS)),
    ]
    stage.check("complete, fail and release are superseded", replies == ["superseded"] * 3, replies)
    reply = _complete(stage, new)
    stage.check("the owner's completion is accepted", reply == "accepted", reply)
    reply = _complete(stage, new)
    stage.check("repeating the completion returns already_accepted", reply == "already_accepted", reply)
    _check_rejections(
        stage, [[action, "superseded", 1, 2] for action in ("renew", "complete", "fail", "release")]
    )


@scenarios.add("lost-claim-commit", "After a rolled-back claim, the worker ID identifies the job's owner")
def lost_claim_commit(stage: ScenarioContext) -> None:
    stage.enqueue("plain")
    with transaction.atomic(using=ALIAS):
        (first,) = claim.claim(worker="worker-A", queues=["default"], using=ALIAS)
        stage.record.call("claim.claim(worker='worker-A'), not committed", _describe_lease(first))
        transaction.set_rollback(True, using=ALIAS)
    stage.record.event("the claim is rolled back")
    second = _claim(stage, "B")
    stage.check("worker B gets the same generation", second.generation == first.generation, second.generation)
    orphaned = claim.find_orphaned_leases(worker="worker-A", known=[], lease=second.duration, using=ALIAS)
    stage.record.call("claim.find_orphaned_leases(worker='worker-A')", len(orphaned))
    stage.check("worker A finds no leases under its ID", orphaned == [], len(orphaned))


@scenarios.add(
    "cancel-while-claimed", "Cancelling a job waits for an uncommitted claim, then notifies the owner"
)
def cancel_while_claimed(stage: ScenarioContext) -> None:
    stage.enqueue("plain")
    replies: list[Any] = []

    def cancel() -> None:
        replies.append(transitions.cancel(1, using=ALIAS).message)
        connections[ALIAS].close()

    with transaction.atomic(using=ALIAS):
        (lease,) = claim.claim(worker="worker-A", queues=["default"], using=ALIAS)
        stage.record.call("claim.claim(worker='worker-A'), not committed", _describe_lease(lease))
        canceller = threading.Thread(target=cancel, daemon=True)
        canceller.start()
        stage.wait_for_query(
            "transitions.cancel(1) waits for the claim's row lock",
            "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() "
            "AND wait_event_type = 'Lock' AND query LIKE '%%cancel_requested_at%%')",
        )
    canceller.join(20)
    stage.record.call("transitions.cancel(1)", replies)
    stage.check(
        "the claim committed first, so cancellation is requested",
        replies == ["cancellation requested"],
        replies,
    )
    renewal = claim.renew([lease], using=ALIAS)
    stage.record.call("claim.renew([generation 1])", {"cancel_requested": len(renewal.cancel_requested)})
    stage.check("the next heartbeat reports the cancellation request", lease.key in renewal.cancel_requested)


def _claim(stage: ScenarioContext, letter: str, *, lease: timedelta = LEASE.default) -> Lease:
    (claimed,) = claim.claim(worker=f"worker-{letter}", queues=["default"], lease=lease, using=ALIAS)
    stage.record.call(
        f"claim.claim(worker='worker-{letter}', lease={lease.total_seconds():g} s)", _describe_lease(claimed)
    )
    return claimed


def _complete(stage: ScenarioContext, lease: Lease, how: str = "") -> str:
    return _call(
        stage,
        f"consumer.complete(job {lease.job_id}, generation {lease.generation}{how})",
        consumer.complete(lease, using=ALIAS),
    )


def _call(stage: ScenarioContext, text: str, verdict: object) -> str:
    stage.record.call(text, str(verdict))
    return str(verdict)


def _describe_lease(lease: Lease) -> dict[str, object]:
    return {"job_id": lease.job_id, "generation": lease.generation, "worker": lease.worker}


def _check_rejections(stage: ScenarioContext, expected: list[list[object]]) -> None:
    rows = stage.observer.run(
        "SELECT action, verdict, generation, current_generation FROM django_pgqueue_rejection ORDER BY id"
    )
    stage.check("exactly the expected rejections are recorded", rows == expected, rows)
    stage.check(
        "each rejection records the worker and how late the write was",
        not Rejection.objects.using(ALIAS).filter(late_by=None).exists()
        and not Rejection.objects.using(ALIAS).exclude(worker="worker-A").exists(),
    )
