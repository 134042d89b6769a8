"""The names that the stability policy lists exist, and the examples import only those names."""

import re
from pkgutil import resolve_name

import pytest
from django.db.models import Model

from django_pgqueue.models import Failure, Job, Rejection

from .blocks import PAGES, ROOT

PAGE = (ROOT / "docs/reference/stability.md").read_text()
PATH = re.compile(r"`(django_pgqueue(?:\.\w+)*)`")
STABLE_CELLS = dict(re.findall(r"^\| ([^|]+) \| ([^|]+)\|", PAGE, re.MULTILINE))
STABLE_PATHS = PATH.findall("".join(STABLE_CELLS.values()))
PUBLIC_PATHS = sorted(set(PATH.findall(PAGE)))
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
IMPORT = re.compile(r"^from (django_pgqueue(?:\.\w+)*) import (.+)$", re.MULTILINE)


@pytest.mark.parametrize("path", PUBLIC_PATHS)
def test_documented_public_import_path_exists(path: str) -> None:
    assert resolve_name(path) is not None


@pytest.mark.parametrize("area", ["Operations", "Tests"])
def test_stable_functions_are_exported(area: str) -> None:
    [module] = PATH.findall(STABLE_CELLS[area])
    names = set(re.findall(r"`(\w+)\(\)`", STABLE_CELLS[area]))
    assert names and names <= set(resolve_name(module).__all__)


@pytest.mark.parametrize("model", [Job, Failure, Rejection])
def test_stable_columns_exist(model: type[Model]) -> None:
    columns = set(re.findall(r"`(\w+)`", STABLE_CELLS[f"`{model.__name__}`"]))
    assert columns and columns <= {field.column for field in model._meta.fields}


def test_columns_documented_for_raw_sql_inserts_exist() -> None:
    [(table, column_list)] = re.findall(r"`INSERT INTO (\w+)` with ([^|]+)", PAGE)
    columns = re.findall(r"`(\w+)`", column_list)
    assert Job._meta.db_table == table
    assert len(columns) == 7
    assert set(columns) <= {field.column for field in Job._meta.fields}


def test_examples_import_only_public_names_and_recipes_only_stable_ones() -> None:
    imports = {
        (page, module, name.strip())
        for page in PAGES
        for block in BLOCK.findall((ROOT / page).read_text())
        for module, names in IMPORT.findall(block)
        for name in names.partition("#")[0].split(",")
    }
    assert len(imports) > 30
    for page, module, name in imports:
        allowed = STABLE_PATHS if "recipes" in str(page) else PUBLIC_PATHS
        assert module in allowed or f"{module}.{name}" in allowed, page
