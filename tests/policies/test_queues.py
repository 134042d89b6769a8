"""Tests for how queue pauses and queue concurrency affect claims and batch workers."""

import logging
from datetime import timedelta

import psycopg
import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_pgqueue import operations
from django_pgqueue.jobs.claim import ClaimFilter, ClaimSize
from django_pgqueue.models import Job, Queue
from django_pgqueue.policies.queues import QueueSettings, claim_within_limits, load_queue_settings
from testproject import consumer
from tests.support.databases import build_database_url
from tests.support.jobs import (
    claim_one,
    claim_with_queue_settings,
    expire,
    new_job,
    new_jobs,
    reclaim_with_queue_settings,
)
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)
TASK = "tests.worker.batches.succeed"
HOUR = timedelta(hours=1)


def claim_ids(**params: object) -> list[int]:
    return [lease.job_id for lease in claim_with_queue_settings(worker="w", limit=10, **params)]


def states(queue: str) -> list[str]:
    return sorted(Job.objects.filter(queue=queue).values_list("state", flat=True))


@pytest.mark.parametrize("paused", ["emails", "*"])
def test_paused_queue_is_not_claimed_or_reclaimed(paused: str) -> None:
    expired_id = new_job(queue="emails")
    claim_one("gone")
    expire(expired_id)
    waiting, other = new_job(queue="emails"), new_job(queue="other")
    operations.pause_queue(paused)
    assert claim_ids() == ([] if paused == "*" else [other])
    assert claim_ids(queues=["emails"]) == []
    assert reclaim_with_queue_settings(worker="w", limit=10) == []
    operations.resume_queue(paused)
    assert waiting in claim_ids()
    assert [lease.job_id for lease in reclaim_with_queue_settings(worker="w", limit=10)] == [expired_id]


def test_pause_expires_by_database_clock() -> None:
    job = new_job(queue="emails")
    assert operations.pause_queue("emails", until=HOUR).is_paused
    assert claim_ids() == []
    Queue.objects.update(resume_at="2000-01-01T00:00Z")
    for names in (None, ["emails", "reports"]):
        queue_settings = load_queue_settings(check_ready=names, using="default")
        assert queue_settings._replace(lookup_seconds=0.0) == QueueSettings(ready=frozenset({"emails"}))
    assert claim_ids() == [job]


def test_claim_respects_queue_concurrency() -> None:
    few, many = new_jobs(5, queue="few"), new_jobs(3, queue="many")
    operations.set_queue_concurrency("few", 2)
    assert sorted(claim_ids()) == [*few[:2], *many]
    assert claim_ids() == []
    Job.objects.filter(pk=few[0]).update(state="done", lease_until=None)
    assert claim_ids(queues=["few"]) == [few[2]]
    operations.set_queue_concurrency("few", 1)  # Running jobs are not affected.
    assert claim_ids() == []
    operations.set_queue_concurrency("few", None)
    assert claim_ids() == few[3:]


def test_expired_lease_counts_toward_queue_concurrency() -> None:
    expired_id, waiting = new_jobs(2, queue="few")
    operations.set_queue_concurrency("few", 1)
    assert claim_ids() == [expired_id]
    expire(expired_id)
    assert claim_ids() == []
    assert [lease.job_id for lease in reclaim_with_queue_settings(worker="w", limit=10)] == [expired_id]
    assert claim_ids() == []


def claim_five(queues, queue_settings, free_slots=5):
    claim_filter, size = ClaimFilter(queues=queues), ClaimSize(limit=5, free_slots=free_slots)
    return claim_within_limits(claim_filter, size, queue_settings, worker="w", using="default")


def test_claim_skips_queue_locked_by_another_transaction() -> None:
    new_job(queue="few")
    other = new_job(queue="many")
    operations.set_queue_concurrency("few", 1)
    queue_settings = load_queue_settings(check_ready=None, using="default")
    with psycopg.connect(build_database_url(connection.settings_dict["NAME"])) as session:
        session.execute("SELECT FROM django_pgqueue_queue FOR NO KEY UPDATE")
        leases, is_contended = claim_five(["few", "many"], queue_settings)
    assert ([lease.job_id for lease in leases], is_contended) == ([other], True)
    leases, is_contended = claim_five(["few"], queue_settings)
    assert (len(leases), is_contended) == (1, False)


def test_claim_from_unlimited_queues_uses_one_query() -> None:
    new_jobs(3, queue="a")
    new_jobs(3, queue="b")
    with transaction.atomic():
        for limited, count in ((frozenset(), 1), (frozenset({"c"}), 1), (frozenset({"b"}), 2)):
            with CaptureQueriesContext(connection) as queries:
                claim_five(["a", "b"], QueueSettings(limited=limited))
            assert len(queries) == count, queries.captured_queries


@pytest.mark.parametrize("waiting", [{}, {"state": "blocked", "limit_key": "key", "limit_concurrency": 1}])
def test_batch_worker_exits_when_another_worker_uses_up_queue_concurrency_limit(
    waiting: dict[str, object],
) -> None:
    """Otherwise, batch workers started by cron would pile up behind one long job."""
    new_job(queue="few", task=TASK)
    operations.set_queue_concurrency("few", 1)
    lease = claim_one("another")
    new_job(queue="few", task=TASK, **waiting)
    run_worker()
    assert states("few")[-1] == "running"
    consumer.complete(lease)
    run_worker()
    assert states("few") == ["done", "done"]


def test_batch_worker_logs_paused_queue_and_exits(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "django_pgqueue")
    new_jobs(2, task=TASK, queue="emails")
    new_jobs(2, task=TASK, queue="other")
    new_job(task=TASK, queue="emails", state="scheduled", run_after="2000-01-01T00:00Z")
    expired_id = new_job(
        task=TASK, queue="emails", state="running", lease_until="2000-01-01T00:00Z", attempts=1
    )
    operations.pause_queue("emails")
    for flags in ([], ["--queue-name", "other,emails"], ["--max-tasks", "1"]):
        run_worker(*flags)
        assert "Paused claiming jobs from queue emails" in caplog.messages
        caplog.clear()
    assert states("other") == ["done", "done"]
    assert states("emails") == ["ready", "ready", "ready", "running"]
    operations.resume_queue("emails")
    run_worker("--queue-name", "emails")
    assert states("emails") == ["done"] * 4
    assert Job.objects.get(pk=expired_id).attempts == 2


def test_empty_queue_with_concurrency_limit_does_not_prevent_prefetching_jobs() -> None:
    new_jobs(10, queue="many")
    operations.set_queue_concurrency("few", 1)
    queue_settings = load_queue_settings(check_ready=[], using="default")
    assert len(claim_five(["few", "many"], queue_settings, free_slots=0).leases) == 5
    new_job(queue="few")
    assert claim_five(["few", "many"], queue_settings, free_slots=0).leases == []
