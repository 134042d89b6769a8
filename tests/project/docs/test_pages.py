"""The documentation builds, its links resolve, and its reference matches the code."""

import re
import runpy
from pathlib import Path

import pytest

from .blocks import PAGES, ROOT
from .html_site import build_site

REFERENCE = ROOT / "docs/reference"


@pytest.fixture(scope="module")
def package_source() -> str:
    return "".join(path.read_text() for path in (ROOT / "django_pgqueue").rglob("*.py"))


@pytest.mark.slow
@pytest.mark.timeout(300)  # Sphinx shares the cores with three other test processes.
def test_site_builds_without_warnings_or_garbled_signatures(tmp_path: Path) -> None:
    build_site(tmp_path)
    page = (tmp_path / "reference/api.html").read_text()
    elements = re.findall(r'<dt class="sig sig-object py".*?</dt>', page, re.DOTALL)
    signatures = [re.sub(r"<[^>]+>", "", element) for element in elements]
    assert any("Cron(" in signature for signature in signatures)
    assert 'id="django_pgqueue.testing.run_jobs"' in page
    assert "Run each due job once" in page
    assert (
        re.findall(
            r"from_save_result|ClaimedJob|AttemptOutcome|extended_types|pool_label|enqueue_workflow", page
        )
        == []
    )
    assert [signature for signature in signatures if re.search(r"&lt;|~", signature)] == []


@pytest.mark.slow
def test_generated_sections_are_current() -> None:
    generator = runpy.run_path(str(ROOT / "docs/generate.py"))
    query = generator["render_demand_query"]()
    assert (ROOT / "docs/demand.sql").read_text() == query, "Run python docs/generate.py."
    for path in REFERENCE.glob("*.md"):
        assert path.read_text() == generator["render_page"](path), "Run python docs/generate.py."


@pytest.mark.parametrize("name", [*PAGES, "CONTRIBUTING.md", "CHANGELOG.md", "SECURITY.md"])
def test_linked_files_exist(name: str) -> None:
    path = ROOT / name
    for target in re.findall(r"\]\(([^)#:]+)[)#]", path.read_text()):
        assert (path.parent / target).exists(), target


def test_docs_pages_mentioned_in_source_code_exist(package_source: str) -> None:
    assert set(re.findall(r"docs/[\w/-]+\.md", package_source)) <= set(PAGES)


def test_log_events_in_reference_exist(package_source: str) -> None:
    logged = set(re.findall(r'\b(?:log_extra|_build_log_fields|log_failure)\(\s*"(\w+)"', package_source))
    section = (REFERENCE / "logs-and-metrics.md").read_text().partition("## Queue metrics")[0]
    listed = re.findall(r"`(\w+)`", " ".join(re.findall(r"^- (`.*?`):", section, re.MULTILINE)))
    assert len(listed) > 10
    assert set(listed) <= logged


def test_reference_lists_every_system_check(package_source: str) -> None:
    documented = re.findall(r"`([EW]\d{3})`", (REFERENCE / "checks.md").read_text())
    assert sorted(documented) == sorted(set(re.findall(r"django_pgqueue\.([EW]\d{3})", package_source)))
