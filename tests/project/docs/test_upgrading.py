"""docs/upgrading.md: what it calls public exists, and the other pages build on nothing else."""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path

import pytest
from django.apps import apps

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "upgrading.md").read_text()
PUBLIC = re.findall(
    r"`(django_pgqueue(?:\.\w+)*)`", "".join(re.findall(r"^\| [^|]+\| ([^|]+)\|", PAGE, re.MULTILINE))
)
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
IMPORT = re.compile(r"^from (django_pgqueue(?:\.\w+)*) import (.+)$", re.MULTILINE)


def found(path: str) -> object:
    """Return the module, or the name in a module, that has this path."""
    try:
        return import_module(path)
    except ModuleNotFoundError:
        module, _, name = path.rpartition(".")
        return getattr(import_module(module), name)


@pytest.mark.parametrize("path", PUBLIC)
def test_what_is_called_public_exists(path: str) -> None:
    assert found(path) is not None


def test_the_columns_that_an_insert_may_name_exist() -> None:
    [row] = re.findall(r"`INSERT INTO (\w+)` with (.+?), from any language", PAGE)
    table, columns = row[0], re.findall(r"`(\w+)`", row[1])
    job = apps.get_model("django_pgqueue", "Job")
    assert job._meta.db_table == table
    assert len(columns) == 7
    assert set(columns) <= {field.column for field in job._meta.fields}


def test_the_pages_show_nothing_that_is_not_public() -> None:
    imported = {
        (page.name, module, name.strip())
        for page in DOCS.glob("*.md")
        for block in BLOCK.findall(page.read_text())
        for module, names in IMPORT.findall(block)
        for name in names.partition("#")[0].split(",")
    }
    assert len(imported) > 30
    private = [each for each in sorted(imported) if not {each[1], f"{each[1]}.{each[2]}"} & set(PUBLIC)]
    assert private == []
