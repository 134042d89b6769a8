"""The baseline adapter: raw SQL on the django_pgqueue job table, without Django."""

import json
import os

import psycopg

from . import TEXT, parse_limit_workload
from .pgqueue import CHECK, LEFT, MARK, TABLES  # noqa: F401

TASK = "benchmarks.tasks.noop"
PAYLOAD = json.dumps({"args": [TEXT], "kwargs": {}})
WORKERS = {
    "one": ["-m", "benchmarks.raw", "1"],
    "batches": ["-m", "benchmarks.raw", "50"],
    "limits": ["-m", "benchmarks.raw_limits"],
}
_session: list[psycopg.Connection] = []


def fill(count, kind):
    """Insert jobs with COPY."""
    columns, keys, more = "task, payload", 1, ()
    if limit := parse_limit_workload(kind):
        columns, keys, more = (
            f"{columns}, state, limit_concurrency, limit_key",
            limit.keys,
            ("blocked", limit.concurrency),
        )
    with (
        psycopg.connect(os.environ["PGQUEUE_DATABASE_URL"]) as session,
        session.cursor().copy(f"COPY django_pgqueue_job ({columns}) FROM STDIN") as copy,
    ):
        for number in range(count):
            copy.write_row((TASK, PAYLOAD, *more, f"key {number % keys}") if more else (TASK, PAYLOAD))


def enqueue(text):
    """INSERT and COMMIT."""
    if not _session:
        _session.append(psycopg.connect(os.environ["PGQUEUE_DATABASE_URL"], autocommit=True))
    payload = json.dumps({"args": [text], "kwargs": {}})
    _session[0].execute(
        "INSERT INTO django_pgqueue_job (task, payload) VALUES (%s, %s) RETURNING id", (TASK, payload)
    ).fetchone()
