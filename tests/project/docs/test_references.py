"""The documentation names things that exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(
    "page", ["README.md", *(str(path.relative_to(ROOT)) for path in (ROOT / "docs").glob("*.md"))]
)
def test_every_link_to_a_file_leads_somewhere(page: str) -> None:
    source = ROOT / page
    for target in re.findall(r"\]\(([^)#:]+)\)", source.read_text()):
        assert (source.parent / target).exists(), target


def test_every_event_of_the_log_stands_in_its_table_and_no_other() -> None:
    package = "".join(path.read_text() for path in (ROOT / "django_pgqueue").rglob("*.py"))
    written = set(re.findall(r'\b(?:about|_facts|warn)\(\s*"(\w+)"', package))
    rows = re.findall(r"^\| (`.*?) \|", (ROOT / "docs/logs.md").read_text(), re.MULTILINE)
    assert len(written) > 30
    explained = re.findall(r"`(\w+)`", " ".join(rows))
    assert sorted(explained) == sorted(written)
