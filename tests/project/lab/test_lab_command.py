"""End-to-end tests for `manage.py pgqueue_lab`."""

import json
import os
import secrets
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import jsonschema
import psycopg
import pytest

from testproject.lab.evidence import SCHEMA
from testproject.lab.scenarios import ALL
from tests.project.lab.helpers import ROOT, LabResult, database_exists, dsn, lab_command

pytestmark = pytest.mark.nightly

COMMITTED = ROOT / "docs" / "evidence"
# Tables of the lab and of the queue, all of which the scenarios fill.
EXISTING_TABLES = ["django_pgqueue_job", "lab_article_effect", "lab_article_job", "lab_effects"]
QUICK = "skip-locked,stale-completion,late-completion,stale-writes"


@pytest.fixture
def populated_database(server_url: str) -> Iterator[str]:
    """Yield the URL of a database with populated tables that have the same names as the lab's."""
    name = f"inhabited_{secrets.token_hex(4)}"
    parts = server_url.partition("?")
    with psycopg.connect(dsn(server_url, "postgres"), autocommit=True) as session:
        session.execute(f"CREATE DATABASE {name}")
        try:
            with psycopg.connect(dsn(server_url, name), autocommit=True) as inside:
                for table in EXISTING_TABLES:
                    inside.execute(f"CREATE TABLE {table} AS SELECT 1 AS id, 'precious' AS word")
            yield f"{parts[0].rpartition('/')[0]}/{name}{parts[1]}{parts[2]}"
        finally:
            session.execute(f"DROP DATABASE {name} WITH (FORCE)")


def test_failure_scenarios_from_article_pass_and_write_report_files(
    lab: Callable[..., LabResult], server_url: str
) -> None:
    run = lab("--only", QUICK, "--seed", "7")
    assert run.code == 0, run.output
    assert "claim gets job 2 at generation 1" in run.output
    assert "4 passed, 0 failed, 0 skipped" in run.output
    assert run.evidence["verdict"] == "passed"
    assert [scenario["name"] for scenario in run.evidence["scenarios"]] == QUICK.split(",")
    assert not database_exists(server_url, run.evidence["volatile"]["database"])


def test_no_listen_option_is_recorded(lab: Callable[..., LabResult]) -> None:
    run = lab("--only", "saved-effect", "--no-listen")
    assert run.code == 0, run.output
    assert run.evidence["settings"]["listen"] is False


def test_runs_with_the_same_seed_give_the_same_results(
    lab: Callable[..., LabResult],
) -> None:
    first, second = (lab("--only", f"{QUICK},double-run", "--seed", "7") for _ in range(2))
    assert first.stable == second.stable
    assert first.evidence["volatile"] != second.evidence["volatile"]


def test_existing_tables_are_not_touched(lab: Callable[..., LabResult], populated_database: str) -> None:
    run = lab("--only", "skip-locked,late-completion,double-run", url=populated_database)
    assert run.code == 0, run.output
    with psycopg.connect(dsn(populated_database)) as session:
        tables = session.execute("SELECT relname FROM pg_stat_user_tables ORDER BY 1").fetchall()
        assert [name for (name,) in tables] == EXISTING_TABLES
        for (name,) in tables:
            assert session.execute(f"SELECT * FROM {name}").fetchall() == [(1, "precious")]


def test_ctrl_c_fails_run_and_drops_database(tmp_path: Path, server_url: str) -> None:
    path = tmp_path / "evidence.json"
    with subprocess.Popen(
        lab_command("--step", "--only", "skip-locked", "--evidence", str(path)),
        env=dict(os.environ),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:  # --step waits for a key before the first statement.
            if "CREATE TABLE lab_article_job" in line:
                break
        process.send_signal(signal.SIGINT)
        rest = process.stdout.read()
    assert process.returncode == 130, rest
    evidence = json.loads(path.read_text())
    assert (evidence["verdict"], evidence["interrupted"]) == ("failed", True)
    assert not database_exists(server_url, evidence["volatile"]["database"])


def test_unknown_scenario_is_usage_error(lab: Callable[..., LabResult]) -> None:
    run = lab("--only", "no-such-thing")
    assert run.code == 2
    assert "unknown scenario no-such-thing" in run.output


def test_unsupported_scenario_is_skipped_with_reason(
    lab: Callable[..., LabResult],
) -> None:
    run = lab("--only", "server-crash")
    assert run.code == 3
    (scenario,) = run.evidence["scenarios"]
    assert (scenario["verdict"], scenario["reason"]) == (
        "skipped",
        "this scenario controls the server, so it requires --embedded",
    )
    assert run.evidence["verdict"] == "failed"


def test_list_option_prints_each_scenario_once() -> None:
    done = subprocess.run(lab_command("--list"), capture_output=True, text=True, check=True)
    names = [line.split()[1] for line in done.stdout.splitlines()]
    assert names == [scenario.name for scenario in ALL]
    assert len(set(names)) == len(names)


def test_generated_and_checked_in_scenario_reports_match_schema(lab: Callable[..., LabResult]) -> None:
    schema = json.loads(SCHEMA.read_text())
    validator = jsonschema.Draft202012Validator
    validator.check_schema(schema)
    committed = [json.loads(path.read_text()) for path in COMMITTED.glob("*.json")]
    for evidence in (*committed, lab("--only", "skip-locked,server-crash").evidence):
        assert [error.message for error in validator(schema).iter_errors(evidence)] == []
