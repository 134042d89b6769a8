"""What each of the package's statements costs the server, by pg_stat_statements."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from pkgutil import iter_modules

import django
from django.apps import apps
from django.conf import settings

from .drain import drain
from .project import Project
from .server import connect

STATEMENT_STATS_SQL = """
    SELECT query, calls * 1000, (total_exec_time + total_plan_time) * 1000,
           shared_blks_hit + shared_blks_read, wal_bytes
    FROM pg_stat_statements AS s JOIN pg_database AS d ON d.oid = s.dbid WHERE d.datname = current_database()
"""
STATEMENT = re.compile(r"\s*(SELECT|WITH|INSERT|UPDATE|DELETE)\b")
MIN_SIMILARITY = 0.8  # The fraction of words that a query must share with an SQL constant.


def measure_statements(
    project: Project, arguments: list[str], jobs: int, *, kind: str = "noop"
) -> dict[str, list[float]]:
    """Return each statement's calls per 1,000 jobs and its microseconds, buffers and WAL bytes per job."""
    with connect(project.url) as session:

        @contextmanager
        def reset_statistics() -> Iterator[None]:
            session.execute("SELECT pg_stat_statements_reset()")
            yield

        drain(project, arguments, jobs, kind=kind, around=reset_statistics)
        found: dict[str, list[float]] = {}
        for query, *values in session.execute(STATEMENT_STATS_SQL):
            sums = found.setdefault(get_statement_name(query), [0.0] * len(values))
            sums[:] = [before + float(value) / jobs for before, value in zip(sums, values, strict=True)]
    return found


def get_statement_name(query: str) -> str:
    """Return the name of the SQL constant that matches the query, or the start of the query."""
    if "AS needs_slot, row_number()" in query:  # The claim has no constant.
        return "CLAIM"
    words = _words(query)
    alike = {
        name: len(words & known) / len(words | known) for name, known in _constants().items() if words | known
    }
    best = max(alike, key=alike.__getitem__)
    return best if alike[best] >= MIN_SIMILARITY else " ".join(query.split())[:40]


@cache
def _constants() -> dict[str, set[str]]:
    if not apps.ready:  # The modules that define the statements import models.
        settings.configure(INSTALLED_APPS=["django_pgqueue"])
        django.setup()
    modules = [import_module("django_pgqueue.monitoring.stats")]
    for name in ("db", "jobs", "policies", "maintenance", "worker"):
        package = import_module(f"django_pgqueue.{name}")
        modules += [
            import_module(f"{package.__name__}.{found.name}") for found in iter_modules(package.__path__)
        ]
    return {
        name: _words(value)
        for module in modules
        for name, value in vars(module).items()
        if name.isupper() and not name.startswith("_") and isinstance(value, str) and STATEMENT.match(value)
    }


def _words(text: str) -> set[str]:
    """Return the identifiers and keywords in SQL, ignoring placeholders and string literals."""
    return set(re.findall(r"[A-Za-z_]{2,}", re.sub(r"%\(\w+\)s|'[^']*'|\{\w*\}", " ", text)))
