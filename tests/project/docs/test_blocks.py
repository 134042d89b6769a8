"""Every code block in the README and the documentation is executed, or is skipped with a reason."""

import re
from pathlib import Path

import pytest

from .blocks import PAGES, ROOT, Page, find_unchecked_blocks

TEST_SOURCE = "".join(path.read_text() for path in Path(__file__).parent.glob("test_*.py"))
PAGES_WITH_DEDICATED_TEST = {
    *re.findall(r'(?:with open_page|open_recipe)\(\s*"([^"]+)"', TEST_SOURCE),
    "docs/tutorial/quickstart.md",  # test_quickstart.py runs it in a new project.
}


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("name", sorted(set(PAGES) - PAGES_WITH_DEDICATED_TEST))
def test_documentation_code_examples_run_without_error(open_page, name: str) -> None:
    with open_page(name) as page:
        page.run()


@pytest.mark.parametrize("name", PAGES)
def test_every_code_block_on_docs_page_is_checked(name: str) -> None:
    assert find_unchecked_blocks((ROOT / name).read_text()) == []


def test_failing_code_block_is_reported_with_its_line_number(tmp_path: Path) -> None:
    path = tmp_path / "page.md"
    path.write_text("# A page\n\n```python\nassert 1 == 1\n```\n\n```python\nassert 1 == 2\n```\n")
    with pytest.raises(AssertionError) as error, Page(path, tmp_path):
        pass
    assert error.traceback[-1].lineno == 7  # Zero-based.


def test_running_docs_page_stops_after_the_requested_code_block(tmp_path: Path) -> None:
    path = tmp_path / "page.md"
    path.write_text("```python\ntotal += 1\n```\n\n```python\ntotal += 2\n```\n")
    with Page(path, tmp_path, total=10) as page:
        assert page.run(through="+= 1").total == 11
        with pytest.raises(AssertionError, match="No remaining block"):
            page.run(through="+= 1")


def test_skipped_code_block_records_why_it_was_skipped(tmp_path: Path) -> None:
    path = tmp_path / "page.md"
    path.write_text('<!-- skip: next "needs a cluster" -->\n```sh\nfalse\n```\n\n```yaml\na: 1\n```\n')
    with Page(path, tmp_path) as page:
        page.run()
    assert page.skipped == ["needs a cluster"]


@pytest.mark.parametrize(
    "text",
    [
        "```perl\n1\n```\n",
        "```python \n1\n```\n",
        '```python title="a"\n1\n```\n',
        "``` python\n1\n```\n",
        "~~~python\n1\n~~~\n",
        "```{code-block} python\n1\n```\n",
        "Text:\n\n    1\n",
        "<!-- skip: next -->\n```sh\nfalse\n```\n",
        '<!-- skip: start "until the very end" -->\n```sh\nfalse\n```\n',
        '<!-- skip: next "is only a text" -->\n```text\n1\n```\n',
        '<!-- skip: next "has nothing below it" -->\n\nText.\n',
    ],
)
def test_docs_code_block_that_no_test_checks_is_reported(text: str) -> None:
    assert len(find_unchecked_blocks(text)) == 1, find_unchecked_blocks(text)
