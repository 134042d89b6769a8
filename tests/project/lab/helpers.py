"""Helpers for the lab's tests."""

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psycopg

ROOT = Path(__file__).resolve().parents[3]


@dataclass(frozen=True)
class LabResult:
    """The exit code, output and evidence of one `pgqueue_lab` run."""

    code: int
    output: str
    evidence: dict[str, Any]

    @property
    def stable(self) -> dict[str, Any]:
        return {key: value for key, value in self.evidence.items() if key != "volatile"}


def lab_command(*flags: str) -> list[str]:
    return [sys.executable, str(ROOT / "manage.py"), "pgqueue_lab", *flags]


def dsn(url: str, name: str | None = None) -> str:
    """Convert a database URL to a libpq URI, optionally replacing the database name."""
    parts = urlsplit(url)
    return parts._replace(scheme="postgresql", path=f"/{name}" if name else parts.path).geturl()


def database_exists(url: str, name: str) -> bool:
    """Whether the server has a database of this name."""
    with psycopg.connect(dsn(url, "postgres"), autocommit=True) as session:
        return bool(session.execute("SELECT FROM pg_database WHERE datname = %s", [name]).rowcount)
