"""What queues are told, and what comes of it for claims and for workers that run what is due."""

from __future__ import annotations

import logging
from datetime import timedelta

import psycopg
import pytest
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext

from django_pgqueue import consumer, operations
from django_pgqueue.models import Job, Queue
from django_pgqueue.policies.queues import QueueSettings, claim_within_limits, load_queue_settings
from tests.support.databases import address_of
from tests.support.tools import claim_one, expire, new_job, new_jobs
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)
TASK = "tests.worker.batches.succeed"
HOUR = timedelta(hours=1)


def claimed(**given: object) -> list[int]:
    return [lease.job_id for lease in consumer.claim(worker="w", limit=10, **given)]


def states(queue: str) -> list[str]:
    return sorted(Job.objects.filter(queue=queue).values_list("state", flat=True))


@pytest.mark.parametrize("paused", ["emails", "*"])
def test_nothing_is_claimed_from_a_paused_queue_and_no_expired_job_of_it_reclaimed(paused: str) -> None:
    lost = new_job(queue="emails")
    claim_one("gone")
    expire(lost)
    waiting, other = new_job(queue="emails"), new_job(queue="other")
    operations.pause_queue(paused)
    assert claimed() == ([] if paused == "*" else [other])
    assert claimed(queues=["emails"]) == []
    assert consumer.reclaim(worker="w", limit=10) == []
    operations.resume_queue(paused)
    assert waiting in claimed()
    assert [lease.job_id for lease in consumer.reclaim(worker="w", limit=10)] == [lost]


def test_a_pause_ends_at_its_time_by_the_databases_clock() -> None:
    job = new_job(queue="emails")
    assert operations.pause_queue("emails", until=HOUR).is_paused
    assert claimed() == []
    Queue.objects.update(resume_at="2000-01-01T00:00Z")
    assert load_queue_settings(ready=True, using="default") == QueueSettings(ready=frozenset({"emails"}))
    assert claimed() == [job]


def test_a_queue_with_a_concurrency_is_claimed_up_to_it_beside_others() -> None:
    few, many = new_jobs(5, queue="few"), new_jobs(3, queue="many")
    operations.set_queue_concurrency("few", 2)
    assert sorted(claimed()) == [*few[:2], *many]
    assert claimed() == []
    Job.objects.filter(pk=few[0]).update(state="done", lease_until=None)
    assert claimed(queues=["few"]) == [few[2]]
    operations.set_queue_concurrency("few", 1)  # those that run are left alone
    assert claimed() == []
    operations.set_queue_concurrency("few", None)
    assert claimed() == few[3:]


def test_expired_jobs_of_a_queue_with_a_concurrency_hold_their_places_until_they_are_reclaimed() -> None:
    lost, waiting = new_jobs(2, queue="few")
    operations.set_queue_concurrency("few", 1)
    assert claimed() == [lost]
    expire(lost)
    assert claimed() == []
    assert [lease.job_id for lease in consumer.reclaim(worker="w", limit=10)] == [lost]
    assert claimed() == []


def test_a_queue_that_another_claim_has_in_hand_is_left_to_it_and_asked_again_soon() -> None:
    new_job(queue="few")
    other = new_job(queue="many")
    operations.set_queue_concurrency("few", 1)
    told = load_queue_settings(ready=True, using="default")
    given = {"limit": 5, "free_slots": 5, "worker": "w", "using": "default"}
    with psycopg.connect(address_of(connection.settings_dict["NAME"])) as session:
        session.execute("SELECT FROM django_pgqueue_queue FOR NO KEY UPDATE")
        leases, is_contended = claim_within_limits(["few", "many"], told, **given)
    assert ([lease.job_id for lease in leases], is_contended) == ([other], True)
    leases, is_contended = claim_within_limits(["few"], told, **given)
    assert (len(leases), is_contended) == (1, False)


def test_a_claim_of_plain_queues_is_one_statement_also_beside_one_with_a_concurrency() -> None:
    new_jobs(3, queue="a")
    new_jobs(3, queue="b")
    given = {"limit": 5, "free_slots": 5, "worker": "w", "using": "default"}
    with transaction.atomic():
        for limited, count in ((frozenset(), 1), (frozenset({"c"}), 1), (frozenset({"b"}), 2)):
            with CaptureQueriesContext(connection) as queries:
                claim_within_limits(["a", "b"], QueueSettings(limited=limited), **given)
            assert len(queries) == count, queries.captured_queries


@pytest.mark.parametrize("waiting", [{}, {"state": "blocked", "limit_key": "key", "limit_concurrency": 1}])
def test_a_batch_does_not_wait_for_a_place_that_another_worker_holds(waiting: dict[str, object]) -> None:
    """Else those that are started every minute would pile up behind one long job."""
    new_job(queue="few", task=TASK)
    operations.set_queue_concurrency("few", 1)
    lease = claim_one("another")
    new_job(queue="few", task=TASK, **waiting)
    run_worker()
    assert states("few")[-1] == "running"
    consumer.complete(lease)
    run_worker()
    assert states("few") == ["done", "done"]


def test_a_batch_ends_although_a_paused_queue_holds_jobs_and_says_so(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "django_pgqueue")
    new_jobs(2, task=TASK, queue="emails")
    new_jobs(2, task=TASK, queue="other")
    new_job(task=TASK, queue="emails", state="scheduled", run_after="2000-01-01T00:00Z")
    lost = new_job(task=TASK, queue="emails", state="running", lease_until="2000-01-01T00:00Z", attempts=1)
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
    assert Job.objects.get(pk=lost).attempts == 2


def test_limited_queue_stops_a_prefetch_only_if_it_has_ready_jobs() -> None:
    new_jobs(10, queue="many")
    operations.set_queue_concurrency("few", 1)
    told = load_queue_settings(ready=False, using="default")
    options = {"limit": 5, "free_slots": 0, "worker": "w", "using": "default"}
    assert len(claim_within_limits(["few", "many"], told, **options).leases) == 5
    new_job(queue="few")
    assert claim_within_limits(["few", "many"], told, **options).leases == []
