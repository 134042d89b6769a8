"""Let tasks report to the test and wait for it. Both use files, which no rollback affects."""

import json
import os
import time
from pathlib import Path

FOLDER = Path(os.environ["SITE_FOLDER"])


def note(key, what, **facts):
    """Record an event, which `Site.notes(key)` returns."""
    with (FOLDER / "notes").open("a") as stream:
        stream.write(json.dumps({"key": key, "what": what, "pid": os.getpid(), **facts}, default=repr) + "\n")


def wait_at_gate(key, pause=lambda: time.sleep(0.01)):
    """Note "waiting", and return once the test has called `Site.open_gate(key)`."""
    note(key, "waiting")
    while not (FOLDER / f"gate-{key}").exists():
        pause()
