"""Tests for the stages of continuous integration, and the workflows that run them on GitHub."""

import re
import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]
WORKFLOW = ROOT / ".github/workflows/tests.yml"

pytestmark = pytest.mark.skipif((ROOT / "PKG-INFO").exists(), reason="The sdist has no workflows.")


def get_matrix(job: str) -> dict[str, list[str]]:
    return yaml.safe_load(WORKFLOW.read_text())["jobs"][job]["strategy"]["matrix"]


def test_every_stage_before_a_merge_has_a_job() -> None:
    tox = ConfigParser(interpolation=None)
    tox.read(ROOT / "tox.ini")
    (stages,) = re.findall(r"^ci = (.*)", tox["tox"]["labels"], re.MULTILINE)
    assert get_matrix("ci") == {"stage": stages.split(", ")}


def test_jobs_check_out_the_history_that_the_upgrade_stage_needs() -> None:
    checkout, *steps = yaml.safe_load(WORKFLOW.read_text())["jobs"]["ci"]["steps"]
    assert checkout["with"]["fetch-depth"] == 0
    assert any("safe.directory" in step.get("run", "") for step in steps)


def test_folders_that_a_stage_leaves_out_run_in_a_later_one() -> None:
    tox = (ROOT / "tox.ini").read_text()
    left_out: set[str] = set()
    for stage in ("slow", "contrib", "integration", "plans"):
        (command,) = re.findall(rf'^ +{stage}: .* -m "slow or not slow"(.*)', tox, re.MULTILINE)
        paths = set(re.findall(r"[ :](tests/[\w/]+)", command))
        # The first stage must name no folder, so that it collects everything that it doesn't ignore.
        assert paths <= left_out
        left_out -= paths
        left_out |= set(re.findall(r"--ignore=(\S+)", command))
    assert not left_out


def test_every_nightly_part_has_a_job() -> None:
    (parts,) = re.findall(r"ALL_PARTS=\((.*)\)", (ROOT / ".ci/nightly").read_text())
    assert get_matrix("nightly") == {"part": parts.split()}


@pytest.mark.slow
def test_only_the_stages_before_a_merge_and_the_build_use_locked_versions(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tox", "config", "--workdir", tmp_path, "--colored=no", "-e", "ALL"]
    stages = ConfigParser()
    stages.read_string(subprocess.check_output([*command, "-k", "constraints"], cwd=ROOT, text=True))
    locked = {name.removeprefix("testenv:") for name, stage in stages.items() if stage.get("constraints")}
    assert locked == {*get_matrix("ci")["stage"], "build"} - {"readme", "demo"}
    assert "://" not in (ROOT / ".ci/constraints.txt").read_text()
