"""Helpers that give each test process its own databases on a shared server."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import count
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg
from django.db import connection

ADVISORY_LOCK_NAMESPACE = 0x70677175  # "pgqu", the first half of a two-integer advisory lock key.


def build_database_url(name: str) -> str:
    """Return the URL of another database on the server of PGQUEUE_DATABASE_URL."""
    url = urlsplit(os.environ["PGQUEUE_DATABASE_URL"])
    return url._replace(path=f"{url.path.rpartition('/')[0]}/{name}").geturl()


@contextmanager
def create_scratch_database(copy_of: str | None = None) -> Iterator[str]:
    """Yield the URL of an empty database, or of a copy of the one at a URL, and drop it afterwards."""
    name = f"scratch_{uuid4().hex[:12]}"
    template = urlsplit(copy_of).path.rpartition("/")[2] if copy_of else "template1"
    with psycopg.connect(build_database_url("postgres"), autocommit=True) as session:
        session.execute(f"CREATE DATABASE {name} TEMPLATE {template}")
        try:
            yield build_database_url(name)
        finally:
            session.execute(f"DROP DATABASE {name} WITH (FORCE)")


@contextmanager
def reserve_process_number() -> Iterator[int]:
    """Reserve the lowest number that no other test process on this server is using.

    The reservation is an advisory lock, which PostgreSQL releases even if the process is killed.
    """
    params = {**connection.get_connection_params(), "dbname": "postgres"}
    with psycopg.connect(**params, autocommit=True) as session:
        yield next(number for number in count() if _try_lock(session, number))


def get_test_database_names(configured_names: Mapping[str, str], number: int) -> dict[str, str]:
    """Return the test database name for each alias, given a process number.

    All names start with the default database's name, because subprocesses derive the other names from it.
    """
    base_name = configured_names["default"]
    test_name = f"test_{base_name}_{number}" if number else f"test_{base_name}"
    return {alias: name.replace(base_name, test_name, 1) for alias, name in configured_names.items()}


def _try_lock(session: psycopg.Connection, number: int) -> bool:
    return session.execute(
        "SELECT pg_try_advisory_lock(%s, %s)", [ADVISORY_LOCK_NAMESPACE, number]
    ).fetchone()[0]
