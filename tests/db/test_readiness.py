"""What a worker says at once if it cannot work on a database: a missing right, an older schema."""

from __future__ import annotations

from collections.abc import Iterator
from urllib.parse import quote, urlsplit

import pytest

from tests.support.stage import Stage

ROLE = 'pgqueue "poor" role'
QUOTED = '"pgqueue ""poor"" role"'


@pytest.fixture
def poor(stage: Stage) -> Iterator[Stage]:
    """Give a stage whose workers have a role with all rights but those that a test takes away."""
    stage.sql(f"CREATE ROLE {QUOTED} LOGIN")
    stage.sql(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {QUOTED}")
    stage.sql(f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {QUOTED}")
    try:
        yield stage
    finally:
        stage.sql(f"DROP OWNED BY {QUOTED}")
        stage.sql(f"DROP ROLE {QUOTED}")


def url_of_role(stage: Stage) -> str:
    url = urlsplit(stage.url)
    return url._replace(netloc=f"{quote(ROLE)}@{url.netloc.rpartition('@')[2]}").geturl()


MISSING = {
    "UPDATE ON django_pgqueue_job": "GRANT UPDATE ON django_pgqueue_job",
    "INSERT, DELETE ON django_pgqueue_failure": "GRANT INSERT, DELETE ON django_pgqueue_failure",
    "SELECT ON django_pgqueue_worker": "GRANT SELECT ON django_pgqueue_worker",
    "USAGE, UPDATE ON SEQUENCE django_pgqueue_job_id_seq": "GRANT USAGE ON SEQUENCE public.django_pgqueue_job_id_seq",
}


@pytest.mark.parametrize("right", MISSING)
@pytest.mark.slow
def test_a_missing_right_ends_a_worker_at_once_with_the_grant_that_mends_it(poor: Stage, right: str) -> None:
    env = {"PGQUEUE_DATABASE_URL": url_of_role(poor)}
    poor.sql(f"REVOKE {right} FROM {QUOTED}")
    worker = poor.worker(wait=False, env=env)
    assert worker.wait() == 1
    (line,) = [line for line in worker.output.splitlines() if "lacks privileges" in line]
    grant = f"{MISSING[right]} TO {QUOTED};"
    assert line.endswith(f"As the table owner, run: {grant}")
    assert "database is unavailable" not in worker.output and "Traceback" not in worker.output

    poor.sql(line.partition("owner, run: ")[2])
    job = poor.enqueue("noop")
    poor.worker(env=env)
    poor.wait_state(job, "done")


@pytest.fixture
def older(stage: Stage) -> Iterator[Stage]:
    """Simulate an older schema: a table is missing, and only an earlier migration is recorded."""
    stage.sql("ALTER TABLE django_pgqueue_schedule RENAME TO later")
    stage.sql(
        "UPDATE django_migrations SET name = '0000_older' WHERE app = 'django_pgqueue' AND name = '0001_initial'"
    )
    try:
        yield stage
    finally:
        stage.sql("ALTER TABLE later RENAME TO django_pgqueue_schedule")
        stage.sql("UPDATE django_migrations SET name = '0001_initial' WHERE name = '0000_older'")


def test_new_code_on_an_older_schema_ends_with_one_line_that_says_migrate(older: Stage) -> None:
    worker = older.worker(wait=False)
    assert worker.wait() == 1
    assert worker.output.splitlines()[-1].endswith(
        "are older than this code (missing: 0001_initial): run manage.py migrate --database=default"
    )
    assert "database is unavailable" not in worker.output and "Traceback" not in worker.output


@pytest.mark.slow
def test_a_worker_goes_on_and_another_one_starts_while_the_schema_is_newer(stage: Stage) -> None:
    running = stage.worker("--concurrency", "1")
    stage.sql("ALTER TABLE django_pgqueue_job ADD COLUMN later boolean")
    stage.sql(
        "INSERT INTO django_migrations (app, name, applied) VALUES ('django_pgqueue', '9999_later', now())"
    )
    try:
        stage.wait_state(stage.enqueue("noop"), "done")
        running.stop()
        assert running.wait() == 0
        stage.worker()
        stage.wait_state(stage.enqueue("noop"), "done")
    finally:
        stage.sql("ALTER TABLE django_pgqueue_job DROP COLUMN later")
        stage.sql("DELETE FROM django_migrations WHERE name = '9999_later'")
