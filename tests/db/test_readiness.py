"""Tests for the worker's startup checks of privileges and migrations."""

import os
from collections.abc import Iterator
from urllib.parse import quote, urlsplit

import pytest

from tests.support.harness import ProcessHarness

ROLE = f'pgqueue "poor" role {os.getpid()}'  # All test processes share the server's roles.
QUOTED_ROLE = f'"pgqueue ""poor"" role {os.getpid()}"'


@pytest.fixture
def restricted_db(harness: ProcessHarness) -> Iterator[ProcessHarness]:
    """Create a role with all table and sequence privileges, so that a test can revoke some."""
    harness.sql(f"CREATE ROLE {QUOTED_ROLE} LOGIN")
    harness.sql(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {QUOTED_ROLE}")
    harness.sql(f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {QUOTED_ROLE}")
    try:
        yield harness
    finally:
        harness.sql(f"DROP OWNED BY {QUOTED_ROLE}")
        harness.sql(f"DROP ROLE {QUOTED_ROLE}")


def get_role_url(harness: ProcessHarness) -> str:
    url = urlsplit(harness.url)
    return url._replace(netloc=f"{quote(ROLE)}@{url.netloc.rpartition('@')[2]}").geturl()


EXPECTED_GRANTS = {
    "UPDATE ON django_pgqueue_job": "GRANT UPDATE ON django_pgqueue_job",
    "INSERT, DELETE ON django_pgqueue_failure": "GRANT INSERT, DELETE ON django_pgqueue_failure",
    "SELECT ON django_pgqueue_worker": "GRANT SELECT ON django_pgqueue_worker",
    "USAGE, UPDATE ON SEQUENCE django_pgqueue_job_id_seq": "GRANT USAGE ON SEQUENCE public.django_pgqueue_job_id_seq",
}


@pytest.mark.nightly_variants
@pytest.mark.parametrize("privilege", EXPECTED_GRANTS)
@pytest.mark.slow
def test_missing_privilege_exits_worker_and_prints_grant(
    restricted_db: ProcessHarness, privilege: str
) -> None:
    env = {"PGQUEUE_DATABASE_URL": get_role_url(restricted_db)}
    restricted_db.sql(f"REVOKE {privilege} FROM {QUOTED_ROLE}")
    worker = restricted_db.worker(wait=False, env=env)
    assert worker.wait() == 1
    (line,) = [line for line in worker.output.splitlines() if "lacks privileges" in line]
    grant = f"{EXPECTED_GRANTS[privilege]} TO {QUOTED_ROLE};"
    assert line.endswith(f"As the table owner, run: {grant}")
    assert "database is unavailable" not in worker.output and "Traceback" not in worker.output

    restricted_db.sql(line.partition("owner, run: ")[2])
    job = restricted_db.enqueue("noop")
    restricted_db.worker(env=env)
    restricted_db.wait_state(job, "done")


@pytest.fixture
def outdated_db(harness: ProcessHarness) -> Iterator[ProcessHarness]:
    """Simulate an older schema: a table is missing, and only an earlier migration is recorded."""
    harness.sql("ALTER TABLE django_pgqueue_schedule RENAME TO later")
    harness.sql(
        "UPDATE django_migrations SET name = '0000_older' WHERE app = 'django_pgqueue' AND name = '0001_initial'"
    )
    try:
        yield harness
    finally:
        harness.sql("ALTER TABLE later RENAME TO django_pgqueue_schedule")
        harness.sql("UPDATE django_migrations SET name = '0001_initial' WHERE name = '0000_older'")


@pytest.mark.slow
@pytest.mark.compat
def test_outdated_schema_exits_worker_and_suggests_migrate(outdated_db: ProcessHarness) -> None:
    worker = outdated_db.worker(wait=False)
    assert worker.wait() == 1
    assert worker.output.splitlines()[-1].endswith(
        "are older than this code (missing: 0001_initial): run manage.py migrate --database=default"
    )
    assert "database is unavailable" not in worker.output and "Traceback" not in worker.output


@pytest.mark.slow
def test_workers_run_and_start_with_newer_schema(harness: ProcessHarness) -> None:
    running = harness.worker("--concurrency", "1")
    harness.sql("ALTER TABLE django_pgqueue_job ADD COLUMN later boolean")
    harness.sql(
        "INSERT INTO django_migrations (app, name, applied) VALUES ('django_pgqueue', '9999_later', now())"
    )
    try:
        harness.wait_state(harness.enqueue("noop"), "done")
        running.stop()
        assert running.wait() == 0
        harness.worker()
        harness.wait_state(harness.enqueue("noop"), "done")
    finally:
        harness.sql("ALTER TABLE django_pgqueue_job DROP COLUMN later")
        harness.sql("DELETE FROM django_migrations WHERE name = '9999_later'")
