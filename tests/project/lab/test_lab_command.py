"""Tests that `manage.py pgqueue_lab` passes, can fail, and works only in a database of its own."""

import json
import os
import subprocess
import sys
from io import StringIO
from pathlib import Path

import psycopg
import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from testproject import MANAGE
from testproject.lab import runner
from testproject.lab.scenario import Scenario

pytestmark = [pytest.mark.nightly, pytest.mark.django_db]

# Tables of the lab and of the queue, all of which the scenarios fill.
EXISTING_TABLES = ["django_pgqueue_job", "lab_article_effect", "lab_article_job", "lab_effects"]


def assert_run_ended(evidence_path: Path, verdict: str) -> None:
    """Assert that the run recorded this verdict and dropped its database."""
    evidence = json.loads(evidence_path.read_text())
    assert evidence["verdict"] == verdict
    with connection.cursor() as cursor:
        cursor.execute("SELECT FROM pg_database WHERE datname = %s", [evidence["volatile"]["database"]])
        assert cursor.rowcount == 0


def test_scenarios_pass_without_touching_existing_tables(scratch: str, tmp_path: Path) -> None:
    path = tmp_path / "evidence.json"
    options = ["--only", "skip-locked,late-completion,double-run", "--evidence", str(path)]
    with psycopg.connect(scratch, autocommit=True) as session:
        for table in EXISTING_TABLES:
            session.execute(f"CREATE TABLE {table} AS SELECT 1 AS id, 'precious' AS word")
        result = subprocess.run(
            [sys.executable, MANAGE, "pgqueue_lab", *options],
            env={**os.environ, "PGQUEUE_DATABASE_URL": scratch},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert result.returncode == 0, result.stdout + result.stderr
        assert "3 passed, 0 failed, 0 skipped" in result.stdout
        tables = session.execute("SELECT relname FROM pg_stat_user_tables ORDER BY 1").fetchall()
        assert [name for (name,) in tables] == EXISTING_TABLES
        for table in EXISTING_TABLES:
            assert session.execute(f"SELECT * FROM {table}").fetchall() == [(1, "precious")]
    assert_run_ended(path, "passed")


def test_failing_scenarios_fail_the_run(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    scenarios = [
        Scenario(
            name="false", title="It fails", group="tests", run=lambda lab: lab.check("one is two", False)
        ),
        Scenario(name="error", title="It raises", group="tests", run=lambda lab: 1 / 0),
    ]
    monkeypatch.setattr(runner, "ALL", scenarios)
    path, out = tmp_path / "evidence.json", StringIO()
    with pytest.raises(CommandError, match="At least one assertion failed") as caught:
        call_command("pgqueue_lab", "--evidence", str(path), stdout=out)
    assert caught.value.returncode == 1
    assert "FAILED: one is two" in out.getvalue()
    assert "0 passed, 2 failed" in out.getvalue()
    assert_run_ended(path, "failed")
