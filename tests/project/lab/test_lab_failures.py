"""Tests that `pgqueue_lab` reports a failing scenario, exits with status 1 and cleans up."""

import json
from collections.abc import Callable
from datetime import timedelta
from io import StringIO
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command

from testproject.lab import runner
from testproject.lab.context import ScenarioContext
from testproject.lab.scenario import Scenario
from tests.project.lab.helpers import database_exists

pytestmark = [pytest.mark.nightly, pytest.mark.django_db]


def _fail_assertion(lab: ScenarioContext) -> None:
    lab.check("one is two", False, {"one": 1})
    lab.check("the scenario continues after a failed assertion", True)


def _raise_error(lab: ScenarioContext) -> None:
    lab.session("A").raw.execute("SELECT pg_sleep(0); this is no statement")


def _time_out(lab: ScenarioContext) -> None:
    lab.wait_for_query("pigs fly", "SELECT false", within=timedelta(milliseconds=100))


@pytest.mark.parametrize(
    ("scenario", "expected_output"),
    [
        (_fail_assertion, "FAILED: one is two"),
        (_raise_error, "FAILED: the scenario raises no exception (SyntaxError)"),
        (_time_out, "FAILED: Timed out after 0.1 s waiting until: pigs fly"),
    ],
)
def test_a_failing_scenario_fails_the_run_and_its_database_is_dropped(
    scenario: Callable[[ScenarioContext], None],
    expected_output: str,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    server_url: str,
) -> None:
    failing = Scenario(name="failing", title="It fails", group="tests", run=scenario)
    monkeypatch.setattr(runner, "ALL", [failing])
    path, out = tmp_path / "evidence.json", StringIO()
    with pytest.raises(CommandError, match="At least one assertion failed") as caught:
        call_command("pgqueue_lab", "--evidence", str(path), stdout=out)
    assert caught.value.returncode == 1
    assert expected_output in out.getvalue()
    assert "0 passed, 1 failed" in out.getvalue()
    evidence = json.loads(path.read_text())
    assert evidence["verdict"] == "failed"
    assert any(step.get("holds") is False for step in evidence["scenarios"][0]["steps"])
    assert not database_exists(server_url, evidence["volatile"]["database"])
