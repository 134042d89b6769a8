"""How a job tells the lab where it is, and waits for the lab: on sessions of its own, beside its transaction."""

from __future__ import annotations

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
    """Say that the job has reached a point; committed at once, whatever its own transaction does."""
    with _connect() as session:
        session.execute(
            "INSERT INTO lab_marks VALUES (%s, %s, %s, %s)", [job_id, generation, point, os.getpid()]
        )


def record_start(job_id: int, generation: int, worker: str) -> None:
    """Keep that a claim of the job was started, if the lab asks for it, on a session that the thread keeps."""
    if not RECORD_STARTS:
        return
    start = uuid.uuid4()  # so that a note whose reply was lost is not a second start
    statement = "INSERT INTO lab_starts (id, job_id, generation, worker) VALUES (%s, %s, %s, %s) ON CONFLICT DO NOTHING"

    def try_insert() -> bool:
        with suppress(psycopg.OperationalError):
            if getattr(_local, "session", None) is None or _local.session.closed:
                _local.session = _connect()
            _local.session.execute(statement, [start, job_id, generation, worker])
            return True
        return False

    until(try_insert, "the start is noted", within=GATE_OPENS_WITHIN)


def wait_for_gate(name: str) -> None:
    """Return once the lab has opened the gate, whatever happens to the sessions by which it is looked at."""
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
    """Stand in for a mail service: it takes every mail, and drops one whose key it has seen."""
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
