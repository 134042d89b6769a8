"""Every `path::name` reference in the documentation names a definition that exists."""

from __future__ import annotations

import ast
import re

import pytest

from .blocks import PAGES, ROOT

REFERENCE = re.compile(r"`([\w/]+\.py)::([\w.]+)`")
REFERENCES = sorted({match for page in PAGES for match in REFERENCE.findall((ROOT / page).read_text())})


def get_definitions(parent: ast.AST) -> dict[str, ast.AST]:
    """Return the functions, classes and variables that a module or class defines, by name."""
    definitions: dict[str, ast.AST] = {}
    for node in ast.iter_child_nodes(parent):
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                definitions[name] = node
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                definitions[name] = node
    return definitions


def test_references_to_code_and_tests_are_found() -> None:
    assert {path.partition("/")[0] for path, _ in REFERENCES} >= {"django_pgqueue", "tests"}


@pytest.mark.parametrize(("path", "name"), REFERENCES)
def test_code_definition_referenced_in_docs_exists(path: str, name: str) -> None:
    node: ast.AST = ast.parse((ROOT / path).read_text())
    for part in name.split("."):
        definitions = get_definitions(node)
        assert part in definitions
        node = definitions[part]
