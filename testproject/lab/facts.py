"""How a job tells the lab where it is, and waits for the lab: on sessions of its own, beside its transaction."""

from __future__ import annotations

import os
import threading
import uuid
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from typing import Any

import psycopg

from .settings import GIVEN
from .waiting import until

NOTES_STARTS = "PGQUEUE_LAB_STARTS" in os.environ
_kept = threading.local()
GATE_OPENS_WITHIN = timedelta(minutes=2)


def tell(job_id: int, generation: int, point: str) -> None:
    """Say that the job has reached a point; committed at once, whatever its own transaction does."""
    with _session() as session:
        session.execute(
            "INSERT INTO lab_marks VALUES (%s, %s, %s, %s)", [job_id, generation, point, os.getpid()]
        )


def note_start(job_id: int, generation: int, worker: str) -> None:
    """Keep that a claim of the job was started, if the lab asks for it, on a session that the thread keeps."""
    if not NOTES_STARTS:
        return
    start = uuid.uuid4()  # so that a note whose reply was lost is not a second start
    statement = "INSERT INTO lab_starts (id, job_id, generation, worker) VALUES (%s, %s, %s, %s) ON CONFLICT DO NOTHING"

    def is_noted() -> bool:
        with suppress(psycopg.OperationalError):
            if getattr(_kept, "session", None) is None or _kept.session.closed:
                _kept.session = _session()
            _kept.session.execute(statement, [start, job_id, generation, worker])
            return True
        return False

    until(is_noted, "the start is noted", within=GATE_OPENS_WITHIN)


def wait_for_gate(name: str) -> None:
    """Return once the lab has opened the gate, whatever happens to the sessions by which it is looked at."""
    with ExitStack() as sessions:
        held: list[psycopg.Connection[Any]] = []

        def is_open() -> bool:
            with suppress(psycopg.OperationalError):
                if not held or held[-1].closed:
                    held.append(sessions.enter_context(closing(_session())))
                return bool(held[-1].execute("SELECT FROM lab_gates WHERE name = %s", [name]).rowcount)
            return False

        until(is_open, f"the gate {name!r} opens", within=GATE_OPENS_WITHIN)


def send_mail(key: str | None) -> str:
    """Stand in for a mail service: it takes every mail, and drops one whose key it has seen."""
    with _session() as session:
        session.execute(
            "INSERT INTO lab_mails (key) VALUES (COALESCE(%s, gen_random_uuid()::text)) "
            "ON CONFLICT (key) DO UPDATE SET sent = lab_mails.sent + 1",
            [key],
        )
    return "accepted"


def _session() -> psycopg.Connection[Any]:
    return psycopg.connect(
        **GIVEN["facts"], application_name="pgqueue-lab-facts", autocommit=True, prepare_threshold=None
    )
