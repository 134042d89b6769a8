"""The names that the stability policy lists exist, and the examples import only those names."""

from __future__ import annotations

import re
from pkgutil import resolve_name

import pytest

from django_pgqueue.models import Job

from .blocks import PAGES, ROOT

PAGE = (ROOT / "docs/reference/stability.md").read_text()
PUBLIC_COLUMN = "".join(re.findall(r"^\| [^|]+\| ([^|]+)\|", PAGE, re.MULTILINE))
PUBLIC_PATHS = re.findall(r"`(django_pgqueue(?:\.\w+)*)`", PUBLIC_COLUMN)
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
IMPORT = re.compile(r"^from (django_pgqueue(?:\.\w+)*) import (.+)$", re.MULTILINE)


@pytest.mark.parametrize("path", PUBLIC_PATHS)
def test_documented_public_import_path_exists(path: str) -> None:
    assert resolve_name(path) is not None


def test_columns_documented_for_raw_sql_inserts_exist() -> None:
    [(table, column_list)] = re.findall(r"`INSERT INTO (\w+)` with ([^|]+)", PAGE)
    columns = re.findall(r"`(\w+)`", column_list)
    assert Job._meta.db_table == table
    assert len(columns) == 7
    assert set(columns) <= {field.column for field in Job._meta.fields}


def test_examples_import_only_public_names() -> None:
    imports = {
        (page, module, name.strip())
        for page in PAGES
        for block in BLOCK.findall((ROOT / page).read_text())
        for module, names in IMPORT.findall(block)
        for name in names.partition("#")[0].split(",")
    }
    assert len(imports) > 30
    for page, module, name in imports:
        assert module in PUBLIC_PATHS or f"{module}.{name}" in PUBLIC_PATHS, page
