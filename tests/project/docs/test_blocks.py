"""Every code block of the README and of docs/ runs, or says why it does not."""

from __future__ import annotations

from pathlib import Path

import pytest
from django.db import connection

from .blocks import Page, overlooked

ROOT = Path(__file__).parents[3]
# Its steps are run word for word, in a project of their own, by tests/project/docs/test_start.py.
ELSEWHERE = {"docs/start.md"}
PAGES = sorted(
    {"README.md", *(str(path.relative_to(ROOT)) for path in (ROOT / "docs").glob("*.md"))} - ELSEWHERE
)


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize("name", PAGES)
def test_its_blocks_run(name: str, tmp_path: Path) -> None:
    assert overlooked((ROOT / name).read_text()) == []
    with connection.cursor() as cursor:  # so that the numbers which a page gives its jobs, as 42, are free
        cursor.execute(
            "SELECT setval(name, nextval(name) + 1000) FROM (SELECT 'django_pgqueue_job_id_seq') seq (name)"
        )
    Page(ROOT / name, tmp_path).run()


def test_a_block_that_fails_is_found(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("# A page\n\n```python\nassert 1 == 1\n```\n\n```python\nassert 1 == 2\n```\n")
    with pytest.raises(AssertionError) as found:
        Page(page, tmp_path).run()
    assert found.traceback[-1].lineno == 7  # counted from 0


def test_a_block_that_is_left_out_has_a_reason(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text('<!-- skip: next "needs a cluster" -->\n```sh\nfalse\n```\n\n```yaml\na: 1\n```\n')
    assert Page(page, tmp_path).run() == ["needs a cluster"]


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
def test_what_would_not_run_unseen_is_found(text: str) -> None:
    assert len(overlooked(text)) == 1, overlooked(text)
