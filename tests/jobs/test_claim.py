"""Tests for claiming jobs: order, queues, batch size and counter overflow."""

from datetime import timedelta
from typing import Any

import pytest
from django.db import IntegrityError, OperationalError, connection, transaction

from django_pgqueue.constants import MAX_GENERATION, State, Verdict
from django_pgqueue.jobs import claim, finish, outcomes, reclaim
from django_pgqueue.jobs.claim import ClaimFilter, ClaimSize
from django_pgqueue.maintenance import expire as maintenance_expire
from django_pgqueue.models import Failure, Job
from django_pgqueue.serialization import decode_payload
from testproject import consumer
from testproject.lab.queue_invariants import find_violations
from tests.integration.plans.explain import explain
from tests.support.concurrency import session
from tests.support.database_faults import disconnect_at_commit
from tests.support.jobs import LONG, claim_one, expire, new_job, new_jobs, row
from tests.worker.batches import run_worker, succeed

pytestmark = [pytest.mark.compat, pytest.mark.django_db(transaction=True)]

MAX_INT32 = 2**31 - 1


def claimed_ids(**kwargs):
    return [lease.job_id for lease in claim.claim(worker="A", **kwargs)]


def locked_ids():
    """Return the IDs of the jobs that another connection cannot lock."""
    with session() as other:
        rows = other.execute("SELECT id FROM django_pgqueue_job FOR UPDATE SKIP LOCKED").fetchall()
    return set(Job.objects.values_list("id", flat=True)) - {row[0] for row in rows}


def test_claim_orders_by_priority_then_id():
    """Higher first, as in django.tasks."""
    low, middle, high, later_high = (new_job(priority=priority) for priority in (-100, 0, 100, 100))
    assert [claim_one().job_id for _ in range(4)] == [high, later_high, middle, low]


def test_batch_claim_returns_highest_priorities_first():
    jobs = {priority: new_job(priority=priority) for priority in (0, -100, 100, 50, -50)}
    assert claimed_ids(size=ClaimSize(limit=3)) == [jobs[100], jobs[50], jobs[0]]


@pytest.mark.parametrize("priority", [-101, 101, 32767])
def test_out_of_range_priority_violates_constraint(priority):
    with pytest.raises(IntegrityError, match="pgqueue_job_priority"):
        new_job(priority=priority)


def test_claim_takes_only_ready_jobs_in_requested_queues():
    a, b, _ = new_job(queue="a"), new_job(queue="b"), new_job(queue="c")
    new_job(queue="a", state="scheduled")
    assert claimed_ids(claim_filter=ClaimFilter(queues=["a", "b"]), size=ClaimSize(limit=10)) == [a, b]
    assert claimed_ids(claim_filter=ClaimFilter(queues=["nobody's"]), size=ClaimSize(limit=10)) == []


def test_claiming_from_an_empty_list_of_queues_returns_no_jobs():
    a, b = new_job(queue="a"), new_job(queue="b")
    assert claimed_ids(claim_filter=ClaimFilter(queues=[]), size=ClaimSize(limit=10)) == []
    assert claimed_ids(size=ClaimSize(limit=0)) == []
    assert claimed_ids(claim_filter=ClaimFilter(queues=None), size=ClaimSize(limit=10)) == [a, b]


@pytest.mark.parametrize(
    "name", ["a,b", "%", "_", "*", "queue with 'quotes'", 'a"b', "файл", "{x}", "%s", "x" * 100]
)
def test_queue_names_match_literally(name):
    """Queue names are not interpreted as LIKE patterns, array syntax or format strings."""
    new_job(queue="other")
    job_id = new_job(queue=name)
    assert set(claim.get_queues_with_ready_jobs(using="default")) == {"other", name}
    assert claimed_ids(claim_filter=ClaimFilter(queues=[name]), size=ClaimSize(limit=10)) == [job_id]


def test_queues_are_claimed_in_listed_order():
    a, b = new_jobs(3, queue="a"), new_jobs(3, queue="b")
    assert claimed_ids(claim_filter=ClaimFilter(queues=["b", "a"]), size=ClaimSize(limit=4)) == sorted(
        [*b, a[0]]
    )


@pytest.mark.parametrize("take_jobs", [claim.claim, reclaim.reclaim])
def test_locked_job_is_skipped_without_waiting(take_jobs):
    locked, free = new_jobs(2)
    if take_jobs is reclaim.reclaim:
        expire(*claimed_ids(size=ClaimSize(limit=2)))
    with session() as other, transaction.atomic(), connection.cursor() as cursor:
        other.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [locked])
        cursor.execute("SET LOCAL lock_timeout = '5s'")
        assert [lease.job_id for lease in take_jobs(worker="B")] == [free]


@pytest.mark.parametrize("queues", [["a"], ["a", "b"], ["b", "a", "c"], None])
def test_claim_locks_only_claimed_rows(queues):
    """LIMIT applies to each queue's scan and to the total, so no extra rows are locked."""
    for queue in "abc":
        new_jobs(20, queue=queue)
    with transaction.atomic():
        claimed = claimed_ids(claim_filter=ClaimFilter(queues=queues), size=ClaimSize(limit=7))
        assert len(claimed) == 7
        assert locked_ids() == set(claimed)


@pytest.mark.slow
def test_claim_respects_limit_with_stale_planner_statistics():
    """A sliced ORM update can exceed its limit, because a nested loop reruns the subquery for each row. Stale
    statistics and disabled plan nodes force that plan here.
    """
    new_job(state="cancelled")
    Job.objects.all().delete()
    with connection.cursor() as cursor:
        cursor.execute("VACUUM ANALYZE django_pgqueue_job")
    new_jobs(400)
    sliced = Job.objects.ready().order_by("id").select_for_update(skip_locked=True)
    with transaction.atomic(), connection.cursor() as cursor:
        for node in ("hashjoin", "mergejoin", "hashagg", "material", "sort", "memoize", "indexscan"):
            cursor.execute(f"SET LOCAL enable_{node} = off")
        cursor.execute("SAVEPOINT before")
        plain = sliced.filter(pk__in=sliced.values("pk")[:5]).update(queue="taken")
        cursor.execute("ROLLBACK TO SAVEPOINT before")
        assert plain > 5  # The setup reproduces the problem.

        assert len(claim.claim(worker="A", size=ClaimSize(limit=5))) == 5
        assert (
            len(
                claim.claim(
                    worker="A", claim_filter=ClaimFilter(queues=["default", "other"]), size=ClaimSize(limit=5)
                )
            )
            == 5
        )
        assert Job.objects.running().count() == 10
        expire(*Job.objects.running().values_list("pk", flat=True))
        assert len(reclaim.reclaim(worker="B", limit=5)) == 5
        Job.objects.running().update(max_attempts=1)
        expire(*Job.objects.running().values_list("pk", flat=True))
        assert len(maintenance_expire.finalize_exhausted_jobs(limit=5)) == 5


def test_ordinary_claim_skips_jobs_with_expired_leases():
    new_job()
    lease = claim_one()
    expire(lease.job_id)
    assert claim.claim(worker="B") == []
    assert len(reclaim.reclaim(worker="B")) == 1


def test_job_whose_generation_is_at_maximum_is_not_claimed():
    last = new_job(priority=100, generation=MAX_GENERATION)
    last_but_one = new_job(priority=100, generation=MAX_GENERATION - 1)
    usual = new_job()
    assert claimed_ids(size=ClaimSize(limit=10)) == [last_but_one, usual]
    assert row(last).state == "ready"
    expire(last_but_one, usual)
    assert [lease.job_id for lease in reclaim.reclaim(worker="B", limit=10)] == [usual]
    (reply,) = consumer.renew([recover_lease(last_but_one)._replace(generation=1)]).lost
    assert reply.verdict == Verdict.SUPERSEDED


def recover_lease(job_id):
    (lease,) = claim.find_orphaned_leases(worker="A", known=(), lease=timedelta(seconds=30), using="default")
    assert lease.job_id == job_id
    assert lease.generation == MAX_GENERATION
    return lease


def test_expired_job_fails_if_it_has_been_claimed_the_maximum_number_of_times():
    """A job that can never be claimed again must not stay unfinished."""
    job_id = new_job(generation=MAX_GENERATION - 1, max_attempts=5)
    claim_one()
    expire(job_id)
    assert reclaim.reclaim(worker="B") == []
    assert [exhausted.state for exhausted in maintenance_expire.finalize_exhausted_jobs()] == ["failed"]
    assert "cannot be claimed again" in Failure.objects.get().message


def test_attempt_counter_does_not_overflow():
    edge = new_job(attempts=MAX_INT32 - 1, max_attempts=MAX_INT32, priority=100)
    usual = new_job()
    leases = claim.claim(worker="A", size=ClaimSize(limit=2))
    assert [(lease.job_id, lease.attempt) for lease in leases] == [(edge, MAX_INT32), (usual, 1)]
    assert consumer.fail(leases[0], ValueError(), delay=timedelta(0)) == Verdict.ACCEPTED
    assert row(edge).state == "failed"


def test_job_ids_and_generations_can_exceed_32_bits():
    job_id = new_job(id=2**31 + 5, generation=2**40)
    lease = claim_one()
    assert (lease.job_id, lease.generation) == (job_id, 2**40 + 1)
    assert consumer.renew([lease]).renewed == {lease.key}
    assert consumer.complete(lease) == Verdict.ACCEPTED


def test_job_inserted_with_raw_sql_can_be_claimed():
    """Column defaults are defined in the database, so other languages can enqueue jobs."""
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO django_pgqueue_job (task, payload) VALUES ('shop.tasks.x', "
            '\'{"args": [1], "kwargs": {"a": 2}}\')'
        )
    lease = claim_one()
    assert (lease.task, lease.queue, lease.priority, lease.max_attempts) == ("shop.tasks.x", "default", 0, 5)
    assert decode_payload(lease.payload) == ([1], {"a": 2})


def test_batch_claim_renewal_and_completion_use_one_statement_each(django_assert_num_queries):
    new_jobs(50)
    with django_assert_num_queries(3):  # BEGIN, the statement, COMMIT
        leases = claim.claim(
            worker="A", claim_filter=ClaimFilter(queues=["default"]), size=ClaimSize(limit=50)
        )
    with django_assert_num_queries(1):
        consumer.renew(leases)
    with django_assert_num_queries(3), transaction.atomic():
        finish.save_outcomes([outcomes.AttemptOutcome.done(lease) for lease in leases], using="default")


@pytest.mark.django_db
def test_ready_job_with_future_run_after_is_not_claimed() -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO django_pgqueue_job (task, payload, run_after)"
            " VALUES ('x', '{}', now() + interval '1 hour'), ('y', '{}', now() - interval '1 hour')"
        )
    assert [lease.task for lease in claim.claim(worker="A", size=ClaimSize(limit=5))] == ["y"]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("at", ["reply", "request"])
def test_claim_with_lost_response_is_recovered_by_worker_id(at: str) -> None:
    new_job()
    find = {"worker": "A", "known": (), "lease": timedelta(seconds=30), "using": "default"}
    with disconnect_at_commit(at=at, marker="UPDATE django_pgqueue_job"), pytest.raises(OperationalError):
        claim.claim(worker="A")
    found = claim.find_orphaned_leases(**find)
    assert [item.key[:2] for item in found] == ([(Job.objects.get().pk, 1)] if at == "reply" else [])
    if at == "request":
        claim.claim(worker="B")  # Same generation, different worker.
        assert claim.find_orphaned_leases(**find) == []


@pytest.mark.django_db(transaction=True)
def test_extreme_column_values_do_not_block_other_jobs() -> None:
    good = succeed.enqueue("good")
    columns: list[dict[str, Any]] = [
        {"generation": 2**63 - 1},
        {"generation": 2**63 - 2},
        {"attempts": 2**31 - 2, "max_attempts": 2**31 - 1},
        {"pk": 2**63 - 1},
        {"priority": 100},
        {"priority": -100},
    ]
    jobs = [
        Job.objects.create(task=f"{__name__}.succeed", **{"max_attempts": 1, **values}) for values in columns
    ]
    run_worker("--concurrency", "2")
    good.refresh()
    assert good.return_value == "good"
    states = [Job.objects.get(pk=job.pk).state for job in jobs]
    assert states == [State.READY] * 2 + [State.DONE] * 4


@pytest.mark.django_db
def test_job_ids_and_generations_are_64_bits_wide() -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT table_name, column_name FROM information_schema.columns"
            " WHERE table_name LIKE 'django_pgqueue_%%' AND data_type IN ('integer', 'smallint')"
        )
        narrow = set(cursor.fetchall())
    assert narrow == {
        ("django_pgqueue_answer", "timeouts"),
        ("django_pgqueue_limitstate", "reserved_tokens"),
        ("django_pgqueue_job", "attempts"),
        ("django_pgqueue_job", "max_attempts"),
        ("django_pgqueue_job", "declared_max_attempts"),
        ("django_pgqueue_job", "priority"),
        ("django_pgqueue_job", "limit_concurrency"),
        ("django_pgqueue_prerequisite", "position"),
        ("django_pgqueue_limitstate", "concurrency"),
        ("django_pgqueue_limitstate", "concurrency_override"),
        ("django_pgqueue_queue", "concurrency"),
        ("django_pgqueue_worker", "pid"),
        ("django_pgqueue_worker", "concurrency"),
        ("django_pgqueue_worker", "running"),
        ("django_pgqueue_worker", "prefetched"),
        ("django_pgqueue_worker", "memory_mb"),
        ("django_pgqueue_worker", "child_memory_mb"),
        ("django_pgqueue_worker", "max_memory_mb"),
    }


# Jobs that are claimed many times

REPEAT_CLAIM_SQL = """
    SET synchronous_commit = off;
    DO $$ BEGIN FOR n IN 1..%s LOOP
        EXECUTE $claim${claim}$claim$;
        UPDATE django_pgqueue_job SET state = 'ready', lease_until = NULL, attempts = 0;
        COMMIT;
    END LOOP; END $$
"""


def claim_and_release(times: int) -> None:
    """Claim and release the job repeatedly in a server-side loop, using the worker's claim statement."""
    statements = []

    def capture_claim(execute, statement, params, many, context):
        if "FROM candidate" in statement:
            statements.append(context["cursor"].cursor.mogrify(statement, params))
        return execute(statement, params, many, context)

    with connection.execute_wrapper(capture_claim):
        consumer.release(claim_one("A"))
    with connection.cursor() as cursor:
        for statement in (
            REPEAT_CLAIM_SQL.format(claim=statements[0]).replace("%s", str(times - 1)).split(";\n", 1)
        ):
            cursor.execute(statement)
        cursor.execute("RESET synchronous_commit")


def measure_claim_wal_bytes() -> int:
    """Return the smallest WAL size of several claims, in bytes.

    Taking the minimum excludes full-page writes after checkpoints, which other tests can trigger. VACUUM
    frees space so that the new row version stays on its page and needs no index entries.
    """
    with connection.cursor() as cursor:
        cursor.execute("VACUUM django_pgqueue_job")
    costs = (explain(lambda: claim_one("A", queues=["default"]), using="default") for _ in range(8))
    return min(cost.wal_bytes for cost in costs)


def test_job_keeps_last_100_worker_ids() -> None:
    job_id = new_job()
    for number in range(1, 104):
        lease = claim_one(f"w{number}")
        consumer.release(lease)
    assert lease.worker_ids == row(job_id).worker_ids == [f"w{number}" for number in range(4, 104)]
    assert "generation-counts-claims" not in find_violations()


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_claim_wal_size_does_not_grow_with_claim_count() -> None:
    job_id = new_job()
    claim_and_release(200)
    early = measure_claim_wal_bytes()
    claim_and_release(9_800)
    assert measure_claim_wal_bytes() < early * 1.5
    lease = claim_one("B")
    job = row(job_id)
    assert (job.generation, len(job.worker_ids), job.worker_ids[-2:]) == (10_001, 100, ["A", "B"])
    assert lease.worker_ids == job.worker_ids


@pytest.mark.parametrize(
    ("free_slots", "prefetch_bytes", "expected"),
    [(0, 250_000, 2), (1, 250_000, 3), (2, 0, 2), (2, -1, 2), (0, 99_999, 0), (0, 10**6, 6)],
)
def test_claim_stops_when_payloads_of_prefetched_jobs_exceed_budget(
    free_slots: int, prefetch_bytes: int, expected: int
) -> None:
    """PostgreSQL compresses these payloads to about 1 kB, but a worker holds them uncompressed."""
    ids = new_jobs(6, payload={"args": ["x" * 100_000], "kwargs": {}})
    assert (
        claimed_ids(size=ClaimSize(limit=6, free_slots=free_slots, prefetch_bytes=prefetch_bytes))
        == ids[:expected]
    )


def test_job_that_needs_isolation_is_not_prefetched():
    healthy, suspect, _ = new_job(), new_job(needs_isolation=True), new_job()
    assert claimed_ids(size=ClaimSize(limit=3, free_slots=0, max_isolated=1)) == [healthy]
    assert claimed_ids(size=ClaimSize(limit=1, free_slots=1, max_isolated=1)) == [suspect]


def test_job_that_can_expire_is_not_prefetched():
    """If its worker were killed, the job would be reclaimed and start, however late."""
    plain, expiring, _ = new_job(), int(succeed.using(expires=timedelta(hours=1)).enqueue().id), new_job()
    assert claimed_ids(size=ClaimSize(limit=3, free_slots=0)) == [plain]
    assert claimed_ids(size=ClaimSize(limit=1, free_slots=1)) == [expiring]


def test_only_jobs_that_need_isolation_count_towards_its_maximum():
    healthy, suspect, _ = new_job(), new_job(needs_isolation=True), new_job(needs_isolation=True)
    assert claimed_ids(size=ClaimSize(limit=3, max_isolated=1)) == [healthy, suspect]


def test_claim_with_job_ids_takes_no_other_job():
    _, selected = new_jobs(2)
    assert claimed_ids(claim_filter=ClaimFilter(only_ids=[selected]), size=ClaimSize(limit=2)) == [selected]


def test_queue_without_ready_jobs_is_not_listed():
    for queue, state in (("a", "done"), ("b", "ready"), ("c", "scheduled"), ("d", "ready")):
        new_job(queue=queue, state=state)
    assert claim.get_queues_with_ready_jobs(using="default") == ["b", "d"]


def test_job_that_is_no_longer_running_has_no_orphaned_lease():
    new_jobs(2)
    consumer.complete(claim_one("A"))
    consumer.release(claim_one("A"))
    assert claim.find_orphaned_leases(worker="A", known=(), lease=LONG, using="default") == []


def test_claim_that_can_take_no_job_runs_no_query(django_assert_num_queries):
    with django_assert_num_queries(0):
        assert claimed_ids(claim_filter=ClaimFilter(queues=[])) == []
        assert claimed_ids(claim_filter=ClaimFilter(queues=["default"]), size=ClaimSize(limit=0)) == []
        assert reclaim.reclaim(worker="A", limit=0) == []


def test_claim_starts_after_the_cursor():
    lower, at_cursor, later, _ = (new_job(priority=priority) for priority in (-1, 0, 0, 1))
    claim_filter = ClaimFilter(after={"default": (0, at_cursor)})
    assert claimed_ids(claim_filter=claim_filter, size=ClaimSize(limit=4)) == [later, lower]
