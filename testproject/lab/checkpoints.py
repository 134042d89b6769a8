"""Lets tasks report progress to the lab and wait for it, on connections outside the job's transaction."""

import os
import threading
import uuid
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from typing import Any

import psycopg

from .settings import LAB_CONFIG
from .waiting import until

RECORD_STARTS = "PGQUEUE_LAB_STARTS" in os.environ
_local = threading.local()
GATE_OPENS_WITHIN = timedelta(minutes=2)


def record_checkpoint(job_id: int, generation: int, point: str) -> None:
    """Record that the job has reached a checkpoint. The row commits independently of the job's transaction."""
    with _connect() as session:
        session.execute(
            "INSERT INTO lab_marks VALUES (%s, %s, %s, %s)", [job_id, generation, point, os.getpid()]
        )


def record_start(job_id: int, generation: int, worker: str) -> None:
    """Record the start of an attempt on a thread-local connection, if PGQUEUE_LAB_STARTS is set."""
    if not RECORD_STARTS:
        return
    start = uuid.uuid4()  # Makes the insert idempotent when it is retried after a lost reply.
    statement = "INSERT INTO lab_starts (id, job_id, generation, worker) VALUES (%s, %s, %s, %s) ON CONFLICT DO NOTHING"

    def try_insert() -> bool:
        with suppress(psycopg.OperationalError):
            if getattr(_local, "session", None) is None or _local.session.closed:
                _local.session = _connect()
            _local.session.execute(statement, [start, job_id, generation, worker])
            return True
        return False

    until(try_insert, "the attempt's start is recorded", within=GATE_OPENS_WITHIN)


def wait_for_gate(name: str) -> None:
    """Block until the lab opens the named gate, reconnecting if the connection is lost."""
    with ExitStack() as sessions:
        held: list[psycopg.Connection[Any]] = []

        def is_open() -> bool:
            with suppress(psycopg.OperationalError):
                if not held or held[-1].closed:
                    held.append(sessions.enter_context(closing(_connect())))
                return bool(held[-1].execute("SELECT FROM lab_gates WHERE name = %s", [name]).rowcount)
            return False

        until(is_open, f"the gate {name!r} opens", within=GATE_OPENS_WITHIN)


def send_mail(key: str | None) -> str:
    """Simulate an email service that deduplicates requests by idempotency key."""
    with _connect() as session:
        session.execute(
            "INSERT INTO lab_mails (key) VALUES (COALESCE(%s, gen_random_uuid()::text)) "
            "ON CONFLICT (key) DO UPDATE SET sent = lab_mails.sent + 1",
            [key],
        )
    return "accepted"


def _connect() -> psycopg.Connection[Any]:
    return psycopg.connect(
        **LAB_CONFIG["facts"], application_name="pgqueue-lab-facts", autocommit=True, prepare_threshold=None
    )
