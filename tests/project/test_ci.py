"""The workflow on GitHub has a job for every stage that the scripts in `.ci/` run."""

import re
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


def test_every_nightly_part_has_a_job() -> None:
    (parts,) = re.findall(r"ALL_PARTS=\((.*)\)", (ROOT / ".ci/nightly").read_text())
    assert get_matrix("nightly") == {"part": parts.split()}
