"""A worker whose Celery tasks cannot connect says so, and exits if its password has changed."""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from testproject.lab.processes import WorkerProcess
from testproject.lab.servers import Server
from tests.integration.processes.workers import probe
from tests.support.server import create_role_with_password, throwaway_server

from .harness import Site

pytestmark = pytest.mark.slow

WORKER_SETTINGS = """
    from celery.signals import worker_init
    from django_pgqueue import constants

    DATABASES["default"]["OPTIONS"].update(user="app", password="old")
    constants.MAX_REFUSED_SECONDS = 1.0

    @worker_init.connect
    def shorten_wait(**kwargs):
        from django_pgqueue.worker.loop import login_check

        login_check.EXIT_AFTER_SECONDS = 1.0
"""

pools = pytest.mark.parametrize("pool", ["processes", pytest.param("threads", marks=pytest.mark.nightly)])


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with throwaway_server() as server:
        yield server


@pytest.fixture
def site(server: Server, tmp_path: Path) -> Iterator[Site]:
    create_role_with_password(server)
    (tmp_path / "mysite").symlink_to(Path(__file__).parent / "mysite")
    with ExitStack() as cleanup:
        site = Site(tmp_path, server.url, "", cleanup)
        if site.sql("SELECT to_regclass('mysite_row')") == [(None,)]:
            site.manage("migrate", "--run-syncdb", "--skip-checks")
        site.sql("TRUNCATE django_pgqueue_job CASCADE")
        yield site


def start_worker(site: Site, pool: str, *flags: str) -> WorkerProcess:
    worker = site.start_worker(
        f"--pool={pool}", "--health-port=127.0.0.1:0", *flags, settings=WORKER_SETTINGS
    )
    worker.wait_for(lambda: "/readyz" in worker.output and probe(worker, "/readyz") == 200)
    sessions = "SELECT pid FROM pg_stat_activity WHERE application_name LIKE %s AND query <> ''"
    for role in ("heartbeat", "maintenance"):
        worker.wait_for(partial(site.sql, sessions, f"pgqueue % {role} *"))
    return worker


@pools
def test_worker_stops_claiming_and_exits_without_losing_a_task(site: Site, key: str, pool: str) -> None:
    worker = start_worker(site, pool)
    site.run("wait.delay(key).id", key=key)
    site.wait_for_note(key, "waiting")
    site.sql("ALTER ROLE app PASSWORD 'new'")
    site.run("ids = [add.delay(1, 2).id for _ in range(20)]")

    worker.wait_for_output("Pausing claims, because the database rejects the login")
    assert probe(worker, "/readyz") == 503
    site.open_gate(key)
    assert worker.wait() == 1
    assert "Exiting, because the database rejects the login" in worker.output
    assert site.sql("SELECT sum(generation) FROM django_pgqueue_job WHERE state <> 'done'") == [(1,)]

    site.start_worker()
    assert [site.wait_for_result(each) for each in site.run("ids")] == [("SUCCESS", 3)] * 20


@pools
def test_worker_exits_after_sigterm_although_a_task_cannot_reconnect(site: Site, key: str, pool: str) -> None:
    worker = start_worker(site, pool)
    celery_id = site.run("wait.delay(key).id", key=key)
    site.wait_for_note(key, "waiting")
    site.sql("ALTER ROLE app PASSWORD 'new'")
    assert site.sql(
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE application_name ~ '^pgqueue .* job'"
    )
    site.open_gate(key)
    worker.wait_for_output("is waiting for the database")

    worker.stop()
    assert worker.wait() == 0
    (job,) = site.jobs(celery_id)
    assert (job.state, job.max_attempts) == ("failed", 1)
    assert "password authentication failed" in site.failures(job.id)[0].message


def test_health_warns_about_tasks_that_keep_being_postponed(site: Site) -> None:
    worker = start_worker(site, "processes", "--prefetch=0")  # A prefetched job would be released instead.
    site.sql("ALTER ROLE app CONNECTION LIMIT 0")
    site.run("ids = [add.apply_async((1, 2), countdown=3600).id for _ in range(10)]")
    site.sql("UPDATE django_pgqueue_job SET generation = 19, run_after = now()")
    site.wait_until(
        lambda: not site.sql("SELECT id FROM django_pgqueue_job WHERE generation <= 20"), "20 postponements"
    )

    health = site.start("django", "pgqueue", "health")
    assert health.wait() == 1
    assert "10 attempts failed in the last hour with django.db.utils.OperationalError" in health.output
    assert worker.returncode is None
    site.sql("ALTER ROLE app CONNECTION LIMIT -1")
    assert [site.wait_for_result(each) for each in site.run("ids")] == [("SUCCESS", 3)] * 10
