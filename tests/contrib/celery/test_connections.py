"""The transport runs no needless queries, and returns the connections that it takes from Django's pool."""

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
