"""The databases of a process that runs tests: other runs, and this run's other processes, have others."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import count
from urllib.parse import urlsplit

import psycopg
from django.db import connection

ADVISORY_LOCK_NAMESPACE = 0x70677175  # "pgqu": the first of two numbers that name a lock


def build_database_url(name: str) -> str:
    """Return the address of another database on the server of PGQUEUE_DATABASE_URL."""
    url = urlsplit(os.environ["PGQUEUE_DATABASE_URL"])
    return url._replace(path=f"{url.path.rpartition('/')[0]}/{name}").geturl()


@contextmanager
def reserve_process_number() -> Iterator[int]:
    """Take the first number that no other process on this server has.

    A lock says which are taken; the server drops it with the session, also at kill -9.
    """
    params = {**connection.get_connection_params(), "dbname": "postgres"}
    with psycopg.connect(**params, autocommit=True) as session:
        yield next(number for number in count() if _try_lock(session, number))


def get_test_database_names(configured_names: Mapping[str, str], number: int) -> dict[str, str]:
    """Return the names for the tests, by alias, of databases that the settings have `named`.

    A child of a test makes the others' names from the default one's, as the settings do.
    """
    base_name = configured_names["default"]
    test_name = f"test_{base_name}_{number}" if number else f"test_{base_name}"
    return {alias: name.replace(base_name, test_name, 1) for alias, name in configured_names.items()}


def _try_lock(session: psycopg.Connection, number: int) -> bool:
    return session.execute("SELECT pg_try_advisory_lock(%s, %s)", [ADVISORY_LOCK_NAMESPACE, number]).fetchone()[0]
