"""GitHub Actions and the scripts in `.ci` run the same stages, which `tox.ini` defines."""

import configparser
import re
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[2]

pytestmark = pytest.mark.skipif(not (ROOT / ".ci").exists(), reason="The sdist has no CI configuration.")


def read_labels() -> dict[str, list[str]]:
    config = configparser.ConfigParser(interpolation=None)
    config.read(ROOT / "tox.ini")
    lines = (line.partition(" = ") for line in config["tox"]["labels"].strip().splitlines())
    return {label: environments.split(", ") for label, _, environments in lines}


def test_workflow_runs_only_the_scripts() -> None:
    jobs = yaml.safe_load((ROOT / ".github/workflows/tests.yml").read_text())["jobs"]
    commands = [step["run"] for job in jobs.values() for step in job["steps"] if "run" in step]
    assert commands == [".ci/run", ".ci/nightly"]


def test_nightly_parts_make_up_the_nightly_label() -> None:
    labels = read_labels()
    (parts,) = re.findall(r"^ALL_PARTS=\((.*)\)$", (ROOT / ".ci/nightly").read_text(), re.MULTILINE)
    renamed = {"tests": ["nightly-tests"], "matrix": labels["matrix"]}
    assert [name for part in parts.split() for name in renamed.get(part, [part])] == labels["nightly"]
