"""Reproduce the double execution from the second article, and test what each of its three fixes prevents.

The fixes are heartbeats, fencing tokens and idempotency keys. Each worker is a database connection that uses
the lab's article tables. Most tests backdate the lease instead of waiting for it to expire.
"""

import threading

import psycopg
import pytest

from django_pgqueue import consumer
from django_pgqueue.jobs.claimed_job import ClaimedJob
from django_pgqueue.jobs.context import JobContext
from testproject.lab.article_worker import CLAIM, EFFECT, FENCED, RENEW, UNFENCED
from testproject.lab.scenarios.article_sql import ATTEMPT_SCHEMA, ONE_JOB
from testproject.lab.waiting import until
from tests.support.tools import (
    WAIT_TIMEOUT,
    claim_one,
    expire_and_reclaim,
    new_job,
    new_jobs,
    only_rejection,
    row,
    session,
)

pytestmark = pytest.mark.django_db(transaction=True)

SCHEMA = f"CREATE SCHEMA article; SET search_path = article; {ATTEMPT_SCHEMA} {ONE_JOB}"
EFFECT_ONCE = f"{EFFECT} ON CONFLICT (job_id) DO NOTHING"
ONE_EFFECT_PER_JOB = "ALTER TABLE lab_article_effect ADD CONSTRAINT one_effect_per_job UNIQUE (job_id)"


class LeaseLost(Exception):
    pass


class ArticleWorker:
    """Run the SQL statements of the article's worker one step at a time."""

    def __init__(self, name: str, conn: psycopg.Connection) -> None:
        conn.autocommit = True
        conn.execute("SET search_path = article")
        self.name, self.conn, self.args = name, conn, {}

    def claim(self, lease=3.0):
        claimed = self.conn.execute(CLAIM, {"worker": self.name, "lease": lease}).fetchone()
        if claimed is not None:
            self.args = {"id": claimed[0], "attempt": claimed[1], "worker": self.name, "lease": lease}
        return claimed

    def finish_unfenced(self):
        self.conn.execute(EFFECT, self.args)
        return self.conn.execute(UNFENCED, self.args).rowcount

    def finish_fenced(self):
        with self.conn.transaction():
            if self.conn.execute(FENCED, self.args).rowcount == 0:
                raise LeaseLost
            self.conn.execute(EFFECT, self.args)

    def renew_lease(self):
        return self.conn.execute(RENEW, self.args).rowcount

    def send_mail(self):
        """Simulate sending an email through a service that deduplicates by job ID."""
        return self.conn.execute(EFFECT_ONCE, self.args).rowcount


@pytest.fixture
def tables():
    with session() as conn:
        conn.execute(SCHEMA)
        conn.commit()
        yield
        conn.rollback()
        conn.execute("DROP SCHEMA article CASCADE")
        conn.commit()


@pytest.fixture
def a(tables):
    with session("A") as conn:
        yield ArticleWorker("A", conn)


@pytest.fixture
def b(tables):
    with session("B") as conn:
        yield ArticleWorker("B", conn)


def expire_lease(worker):
    worker.conn.execute(
        "UPDATE lab_article_job SET lease_until = now() - interval '1 second' WHERE state = 'running'"
    )


def get_effects(worker):
    return worker.conn.execute("SELECT attempt, worker FROM lab_article_effect ORDER BY n").fetchall()


def get_job_status(worker):
    return worker.conn.execute("SELECT state, attempt, worker FROM lab_article_job").fetchone()


def test_job_writes_twice_after_lease_expiry_if_ownership_is_not_checked(a, b):
    assert a.claim() == (1, 1)
    assert b.claim() is None
    expire_lease(b)
    assert b.claim() == (1, 2)

    assert a.finish_unfenced() == 1  # and the job is "done" although B owns it
    assert get_job_status(a) == ("done", 2, None)
    assert b.finish_unfenced() == 1
    assert get_effects(a) == [(1, "A"), (2, "B")]


def test_heartbeat_keeps_long_job_on_first_attempt(a, b):
    """A thread renews the lease on its own connection for four simulated lease durations while B polls."""
    assert a.claim(60.0) == (1, 1)
    stop, renewal_counts = threading.Event(), []

    def heartbeat():
        with session("A heartbeat") as conn:
            heartbeat_worker = ArticleWorker("A", conn)
            heartbeat_worker.args = a.args
            while not stop.wait(0.01):
                renewal_counts.append(heartbeat_worker.renew_lease())

    thread = threading.Thread(target=heartbeat)
    thread.start()
    polls = []

    def advance_20_seconds():
        b.conn.execute("UPDATE lab_article_job SET lease_until = lease_until - interval '20 seconds'")
        polls.append(b.claim())
        target = len(renewal_counts) + 2  # The next renewal may have run before the update.
        until(lambda: len(renewal_counts) >= target, "the lease is renewed", within=WAIT_TIMEOUT)

    try:
        for _ in range(12):
            advance_20_seconds()
        a.finish_fenced()
    finally:
        stop.set()
        thread.join()
    assert set(polls) == {None}
    assert renewal_counts.count(1) >= 8
    assert get_effects(a) == [(1, "A")]


def test_job_of_suspended_worker_runs_twice_despite_heartbeats(a, b):
    """A paused process cannot renew its lease. After resuming, it may finish before it detects the lost
    lease.
    """
    a.claim()
    expire_lease(b)
    b.claim()
    lost = threading.Event()  # Not set, because the heartbeat thread has not resumed yet.
    assert not lost.is_set()
    a.finish_unfenced()
    b.finish_unfenced()
    assert len(get_effects(a)) == 2
    assert a.renew_lease() == 0  # The heartbeat detects the lost lease too late.


def test_stale_heartbeat_updates_no_rows(a, b):
    a.claim()
    expire_lease(b)
    b.claim()
    assert (a.renew_lease(), b.renew_lease()) == (0, 1)


def test_fencing_token_rejects_stale_completion(a, b):
    a.claim()
    expire_lease(b)
    b.claim()
    with pytest.raises(LeaseLost):
        a.finish_fenced()
    assert get_effects(a) == []
    assert get_job_status(a) == ("running", 2, "B")
    b.finish_fenced()
    assert get_effects(a) == [(2, "B")]


def test_job_completed_before_reclaim_cannot_be_claimed_again(a, b):
    a.claim()
    expire_lease(a)
    with a.conn.transaction():
        assert a.conn.execute(FENCED, a.args).rowcount == 1
        assert b.claim() is None  # skips the locked row
    assert b.claim() is None  # and now it is done


def test_worker_can_complete_job_with_expired_lease_if_nobody_reclaimed_it(a):
    a.claim()
    expire_lease(a)
    a.finish_fenced()
    assert get_effects(a) == [(1, "A")]


def test_job_ownership_check_alone_does_not_prevent_duplicate_email(a, b):
    """The email is sent before the completion, and the mail service does not check the fencing token."""
    a.claim()
    expire_lease(b)
    b.claim()
    for worker in (a, b):
        worker.conn.execute(EFFECT, worker.args)  # its own commit, like a call to a mail service
    with pytest.raises(LeaseLost):
        a.finish_fenced()
    assert len(get_effects(a)) == 2


def test_idempotency_key_per_job_prevents_duplicate_side_effect(a, b):
    a.conn.execute(ONE_EFFECT_PER_JOB)
    a.claim()
    expire_lease(b)
    b.claim()
    assert (a.send_mail(), b.send_mail()) == (1, 0)
    assert get_effects(a) == [(1, "A")]


def test_idempotency_key_per_attempt_allows_duplicate_side_effect(a, b):
    a.conn.execute("ALTER TABLE lab_article_effect ADD UNIQUE (job_id, attempt)")
    insert_sql = f"{EFFECT} ON CONFLICT (job_id, attempt) DO NOTHING"
    a.claim()
    expire_lease(b)
    b.claim()
    assert [worker.conn.execute(insert_sql, worker.args).rowcount for worker in (a, b)] == [1, 1]


def test_consumer_api_rejects_and_records_stale_completion():
    job_id = new_job(payload={"args": [42], "kwargs": {}})
    old = claim_one("A")
    newer = expire_and_reclaim(old, "B")
    assert consumer.complete(old, "A's receipt") == "superseded"
    assert consumer.complete(newer, "B's receipt") == "accepted"
    assert row(job_id).result == "B's receipt"
    assert only_rejection(job_id).worker == "A"


def test_idempotency_key_is_stable_across_attempts_and_unique_per_job():
    first, _ = new_jobs(2)
    leases = [claim_one("A"), claim_one("A")]
    leases.append(expire_and_reclaim(leases[0]))
    params = {"sent_at": 0.0, "stopping": threading.Event(), "using": "default"}
    contexts = [JobContext(task_result=None, claimed_job=ClaimedJob(lease, **params)) for lease in leases]
    assert [context.generation for context in contexts] == [1, 1, 2]
    keys = [context.idempotency_key for context in contexts]
    assert keys[0] == keys[2] != keys[1]
