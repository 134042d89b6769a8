"""The transport runs no needless queries, and returns the connections that it takes from Django's pool."""

import psycopg
import pytest

from .harness import Client, Site

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pooled(site: Site) -> Client:
    return site.start_client("DATABASES['default']['OPTIONS']['pool'] = {'min_size': 4, 'timeout': 3}")


def test_callers_own_connection_stays_open(pooled: Client) -> None:
    assert pooled.run("""
        connection.ensure_connection()
        session = connection.connection
        app.control.ping(), add.delay(1, 2)
        connection.connection is session
    """)


@pytest.mark.parametrize(
    "call",
    [
        "app.control.ping()",
        "app.control.inspect().active_queues()",
        "app.control.revoke('unknown')",
        "add.delay(1, 2)",
        "app.connection().default_channel.queue_declare('empty', passive=True)",
        "app.connection().default_channel.queue_purge('empty')",
    ],
)
def test_calls_in_short_lived_threads_do_not_exhaust_the_pool(pooled: Client, call: str) -> None:
    pooled.run(f"""
        from concurrent.futures import ThreadPoolExecutor

        for _ in range(5):
            with ThreadPoolExecutor(1) as thread:
                thread.submit(lambda: {call}).result()
    """)


def test_declaring_a_queue_counts_its_jobs_but_sending_does_not(new_site) -> None:
    site = new_site()
    queries = site.run("""
        from django.test.utils import CaptureQueriesContext

        with CaptureQueriesContext(connection) as queries:
            [add.delay(1, 2) for _ in range(3)]
        channel = app.connection().default_channel
        str(list(queries))
    """)

    assert "COUNT(" not in queries
    assert site.run("channel.queue_declare('celery')") == ("celery", 3, 0)
    declared = "d = app.amqp.queues['celery'](channel).queue_declare(); d.message_count, tuple(d)"
    assert site.run(declared) == (3, ("celery", 3, 0))


def test_passive_declaration_counts_the_waiting_jobs(site) -> None:
    site.run("channel = app.connection().channel()")
    name = site.run("name = add.apply_async([1, 2], queue='unserved') and 'unserved'; name")
    waiting = site.sql("SELECT 1 FROM django_pgqueue_job WHERE queue = %s AND state = 'ready'", name)
    assert site.run("channel.queue_declare(name, passive=True).message_count") == len(waiting) > 0


def test_pool_size_does_not_limit_tasks_without_queries(new_site, key: str) -> None:
    site = new_site()
    site.run("ids = [wait.delay(key).id for _ in range(6)]", key=key)
    # A revocation that is too old to apply makes the check run its second query.
    site.run("from django_pgqueue.contrib.celery.revocations import record_revocations")
    site.run("record_revocations(ids[:3], using='default')")
    site.sql("UPDATE django_pgqueue_revocation SET created_at = now() - interval '4 hours'")
    pool = "DATABASES['default']['OPTIONS']['pool'] = {'min_size': 2, 'max_size': 2}"
    worker = site.start_worker("--pool=threads", "--concurrency=6", settings=pool)

    site.wait_until(lambda: site.events(key) == ["waiting"] * 6, "all the tasks are running")
    assert "postponed" not in worker.output
    site.open_gate(key)
    assert [site.wait_for_result(each) for each in site.run("ids")] == [("SUCCESS", 1)] * 6


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_first_query_replaces_a_connection_that_was_lost_after_the_revocation_lookup(
    new_site, key: str, pool: str
) -> None:
    site = new_site()
    site.start_worker(f"--pool={pool}", "--concurrency=1")
    celery_id = site.run("wait_and_write.delay(key).id", key=key)
    site.wait_for_note(key, "waiting")
    assert site.sql(
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity"
        " WHERE datname = current_database() AND application_name ~ '^pgqueue .* job'"
    )
    site.open_gate(key)
    assert (site.wait_for_result(celery_id), site.count_rows(key)) == (("SUCCESS", None), 1)


IMPATIENT = """
    from celery.signals import worker_init

    @worker_init.connect
    def shorten_time_limit(**kwargs):
        from django_pgqueue.worker.process import stuck_commits

        stuck_commits.STUCK_SECONDS = 1
"""


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_task_is_postponed_if_its_revocation_lookup_hangs(new_site, key: str, pool: str) -> None:
    site = new_site(IMPATIENT)
    worker = site.start_worker(f"--pool={pool}", "--concurrency=1", "--prefetch=0")
    with psycopg.connect(site.database_url) as session:
        session.execute("LOCK TABLE django_pgqueue_revocation")
        celery_id = site.run("record.delay(key=key).id", key=key)
        worker.wait_for(lambda: "postponed, because of an error before the task started" in worker.output)
    assert (site.wait_for_result(celery_id)[0], site.events(key)) == ("SUCCESS", ["record"])


def test_middleware_cannot_suppress_a_postponement_or_a_requeue(new_site, key: str) -> None:
    site = new_site(IMPATIENT)
    worker = site.start_worker(
        settings="TASKS['default']['OPTIONS']['MIDDLEWARE'] = ['mysite.middleware.SuppressErrors']"
    )
    with psycopg.connect(site.database_url) as session:
        session.execute("LOCK TABLE django_pgqueue_revocation")
        site.run("requeue_late.apply_async([key], task_id=key).id", key=key)
        worker.wait_for(lambda: "postponed, because of an error before the task started" in worker.output)
    site.wait_for_jobs(key)
    assert [note["redelivered"] for note in site.notes(key)] == [False, True]
