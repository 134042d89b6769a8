"""A task that enters `complete()` at a moment that the failover test chooses."""

from datetime import timedelta
from pathlib import Path

from django.db import connection

from django_pgqueue import task
from testproject.lab.waiting import until


@task(takes_context=True, max_attempts=5)
def complete_after_gate(context, folder):
    """Wait for the file `gate` in `folder`, then write one row in `complete()`.

    The job reports its progress with files, because the database is unavailable when the gate opens.
    """
    with connection.cursor() as cursor:  # The failover breaks this connection while the job waits.
        cursor.execute("SELECT 1")
    Path(folder, f"started-{context.job_id}").touch()
    until(Path(folder, "gate").exists, "the gate opens", within=timedelta(minutes=5))
    Path(folder, f"entering-{context.job_id}").touch()
    with context.complete(), connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO lab_effects (job_id, generation, kind, worker) VALUES (%s, %s, 'completing', '')",
            [context.job_id, context.generation],
        )
