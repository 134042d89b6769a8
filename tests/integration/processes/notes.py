"""File-based communication between jobs and tests, which also works during a database outage.

A job appends *notes* (JSON lines) for the test to read. It can block on a *gate*, which the test opens by
creating a file.
"""

import json
import os
import time
from pathlib import Path
from typing import Any

FILES = Path(os.environ.get("PROCESS_FILES", "/nonexistent"))


def note(what: str, *, job: int | None = None, **facts: Any) -> None:
    """Append a JSON record for the test. A single write keeps records of different processes from
    interleaving.
    """
    line = json.dumps({"what": what, "job": job, "pid": os.getpid(), "at": time.monotonic(), **facts})
    with (FILES / "notes").open("a") as notes:
        notes.write(line + "\n")


def wait_for_gate(name: str, seconds: float = 60) -> None:
    """Block until the test creates the named gate file. Raise TimeoutError after `seconds`."""
    deadline = time.monotonic() + seconds
    while not (FILES / f"gate-{name}").exists():
        if time.monotonic() > deadline:
            raise TimeoutError(f"Timed out waiting for the test to open gate {name}")
        time.sleep(0.02)
