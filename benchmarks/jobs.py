"""The code that jobs run. Each library's tasks call these functions."""

import os
import time

from .models import Note


def insert_note(text):
    """Insert one row with the ORM."""
    Note.objects.create(text=text)


def record_start(enqueued_at):
    """Append the job's argument and the current time to the file that `Project.read_starts()` reads."""
    started_at = time.time()
    with open(os.environ["BENCHMARK_STARTS"], "a") as file:
        file.write(f"{enqueued_at} {started_at}\n")
