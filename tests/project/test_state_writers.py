"""Tests that only the modules listed in CORE write a job's state."""

from __future__ import annotations

import ast
import importlib
import pkgutil
import re
from collections.abc import Iterator
from pathlib import Path

import celery.states
import pytest

import django_pgqueue

pytestmark = pytest.mark.essential

PACKAGE = Path(django_pgqueue.__file__).parent
CORE = ("jobs/", "policies/", "maintenance/", "operations/transitions.py")
# This module has no statements of its own. It has regular expressions that recognize those of the core.
PATTERNS_ONLY = "testing/frozen_time.py"
# This module assigns the `state` of NumPy's generators, and has no access to jobs.
OTHER_STATE = "worker/pools/forking/random_generators.py"

NEW_ROWS = re.compile(r"\b(?:INSERT INTO|COPY) \"?django_pgqueue_job\b")
CHANGED_ROWS = re.compile(
    r"\bUPDATE \"?django_pgqueue_job\b.*?\bSET\b(.*?)(?:\bFROM\b|\bWHERE\b|\bRETURNING\b|$)", re.DOTALL
)
STATE = re.compile(r"\bstate\s*=")


def writes_state(text: str) -> bool:
    """Return whether this is SQL that inserts jobs or sets their state."""
    return bool(NEW_ROWS.search(text)) or any(STATE.search(clause) for clause in CHANGED_ROWS.findall(text))


def find_state_writing_statements() -> set[str]:
    """Return the names of the raw statements that write a job's state."""
    found = pkgutil.walk_packages(django_pgqueue.__path__, "django_pgqueue.")
    modules = [importlib.import_module(module.name) for module in found]
    return {
        name
        for module in modules
        for name, value in vars(module).items()
        if name.isupper() and not name.startswith("_") and isinstance(value, str) and writes_state(value)
    }


def find_state_writes(
    tree: ast.Module, statements: set[str], namespace: dict[str, object]
) -> Iterator[tuple[int, str]]:
    """Yield the line and kind of each state write, ignoring names that `namespace` binds to non-strings."""
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(attr=name, value=ast.Name(id=module)) if (
                module.islower()
                and namespace.get(module) is not celery.states  # Its RETRY is not the statement of that name.
                and isinstance(getattr(namespace.get(module), name, ""), str)
                and name in statements
            ):
                yield node.lineno, name
            case ast.Name(id=name, ctx=ast.Load()) if name in statements and isinstance(
                namespace.get(name, ""), str
            ):
                yield node.lineno, name
            case ast.Constant(value=str(text)) if writes_state(text):
                yield node.lineno, "SQL"
            case ast.Call(
                func=ast.Attribute(attr="update" | "create" | "get_or_create" | "update_or_create" as name)
            ):
                if any(keyword.arg == "state" for keyword in node.keywords) or "Job" in ast.unparse(
                    node.func
                ):
                    yield node.lineno, name
            case ast.Call(func=ast.Name(id="Job")):
                yield node.lineno, "Job()"
            case ast.Call(func=ast.Attribute(attr="bulk_create" | "bulk_update" as name)):
                if "Job" in ast.unparse(node.func):
                    yield node.lineno, name
            case ast.Attribute(attr="state", ctx=ast.Store(), value=ast.Name(id=owner)) if owner != "self":
                yield node.lineno, "an assignment"


def parse_modules() -> Iterator[tuple[str, ast.Module, dict[str, object]]]:
    """Yield the path, syntax tree and globals of each module except the migrations."""
    for path in sorted(PACKAGE.rglob("*.py")):
        if path.parent.name != "migrations":
            name = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__")
            yield (
                str(path.relative_to(PACKAGE)),
                ast.parse(path.read_text()),
                vars(importlib.import_module(name)),
            )


@pytest.mark.slow
def test_only_core_modules_write_job_state() -> None:
    names = find_state_writing_statements()
    found = [
        (path, *write)
        for path, tree, namespace in parse_modules()
        if not path.startswith(CORE) and path not in (PATTERNS_ONLY, OTHER_STATE)
        for write in find_state_writes(tree, names, namespace)
    ]
    assert found == []


@pytest.mark.slow
def test_source_scan_finds_the_known_sql_statements_that_change_job_state() -> None:
    """The check for state writes would pass trivially if it detected no statements."""
    names = find_state_writing_statements()
    assert names >= {
        "INSERT_BATCH",
        "COPY_JOBS",
        "RECLAIM",
        "SAVE_OUTCOMES",
        "FINALIZE_EXHAUSTED",
        "PROMOTE",
        "CANCEL",
        "RETRY",
    }
    assert names.isdisjoint(
        {
            "RENEW",
            "SELECT_JOB_SNAPSHOTS",
            "SELECT_WORKER_LEASES",
            "NEXT_DUE",
            "READY_QUEUES",
            "SCHEDULE_STATUS",
            "PRUNE",
        }
    )
    sent = {
        what
        for path, tree, namespace in parse_modules()
        if path.startswith(CORE)
        for _, what in find_state_writes(tree, names, namespace)
    }
    assert names <= sent


def test_detector_recognizes_orm_and_sql_state_writes() -> None:
    snippets = [
        "from .jobs import claim\ncursor.execute(claim.CLAIM)",
        "from ..jobs.claim import CLAIM\ncursor.execute(CLAIM)",
        "Job.objects.filter(pk=1).update(state='ready')",
        "jobs.update(state='ready')",
        "Job.objects.create(task='t')",
        "Job(task='t')",
        "Job.objects.bulk_create(rows)",
        "job.state = 'done'",
        "cursor.execute('UPDATE django_pgqueue_job SET attempts = 0, state = %s WHERE id = 1')",
        "cursor.execute('INSERT INTO django_pgqueue_job (task) VALUES (1)')",
    ]
    assert [
        snippet for snippet in snippets if not list(find_state_writes(ast.parse(snippet), {"CLAIM"}, {}))
    ] == []
    harmless = [
        "kind = Action.CLAIM",
        "Rejection.objects.bulk_create(rows)",
        "seen.update(kind=1)",
        "cursor.execute('UPDATE django_pgqueue_job SET lease_until = NULL WHERE state = %s')",
        "self.state = 'done'",
    ]
    assert [
        snippet for snippet in harmless if list(find_state_writes(ast.parse(snippet), {"CLAIM"}, {}))
    ] == []
