"""If a table has a row-level security policy, a job sees no trace of a setting from an earlier job's function."""

from collections.abc import Iterator

import pytest

from tests.support.harness import ProcessHarness

pytestmark = pytest.mark.slow

TASKS = "tests.integration.processes.session_tasks"
NOTICE = "Each job gets a new session, because database 'default' has a row-level security policy"
CREATE_POLICY = """
    CREATE TABLE {0} (tenant text); ALTER TABLE {0} ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON {0} USING (current_setting('app.tenant', true) IS NULL)
"""
pools = pytest.mark.parametrize("pool", ["processes", "threads"])


@pytest.fixture(autouse=True)
def function(harness: ProcessHarness) -> Iterator[None]:
    harness.sql(
        "CREATE SCHEMA vault;"
        " CREATE FUNCTION select_tenant() RETURNS text RETURN set_config('app.tenant', 'acme', true)"
    )
    yield
    harness.sql("DROP FUNCTION select_tenant; DROP TABLE IF EXISTS invoice; DROP SCHEMA vault CASCADE")


def run_two_jobs(harness: ProcessHarness) -> tuple[str | None, bool]:
    """Return the tenant that the second job sees, and whether it has the first job's session."""
    pid, seen = (
        harness.wait_state(harness.enqueue(f"{TASKS}.{name}", max_attempts=1), "done")["result"]
        for name in ("select_tenant", "read_tenant")
    )
    return seen["tenant"], seen["pid"] == pid


@pytest.mark.nightly_variants
@pools
@pytest.mark.parametrize("schema", ["public", "vault"])
def test_each_job_gets_a_new_session_and_the_worker_says_why(
    harness: ProcessHarness, pool: str, schema: str
) -> None:
    harness.sql(CREATE_POLICY.format(f"{schema}.invoice"))
    options = {"options": f"-c search_path=public,{schema}"}
    worker = harness.worker("--pool", pool, "-c1", settings={"options": options})
    assert [run_two_jobs(harness) for _ in range(2)] == [(None, False)] * 2
    assert worker.output.count(NOTICE) == 1


@pytest.mark.nightly_variants
@pools
def test_policy_that_is_created_while_the_worker_runs_is_respected(
    harness: ProcessHarness, pool: str
) -> None:
    harness.worker("--pool", pool, "-c1")
    assert run_two_jobs(harness) == ("", True)
    harness.sql(CREATE_POLICY.format("invoice"))
    assert run_two_jobs(harness) == (None, False)


@pytest.mark.nightly_variants
@pools
@pytest.mark.parametrize(
    ("table", "settings"),
    [
        ("vault.invoice", {}),
        ("invoice", {"database": {"CONN_MAX_AGE": None}}),
        ("invoice", {"options": {"pool": True}}),
    ],
    ids=["outside the search path", "persistent connections", "pool"],
)
def test_session_is_kept_if_the_policy_is_hidden_or_requests_share_sessions(
    harness: ProcessHarness, pool: str, table: str, settings: dict
) -> None:
    harness.sql(CREATE_POLICY.format(table))
    worker = harness.worker("--pool", pool, "-c1", settings=settings)
    assert run_two_jobs(harness) == ("", True)
    assert NOTICE not in worker.output
