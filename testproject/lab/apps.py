"""The Django app installed in the lab's worker processes."""

import os

from django.apps import AppConfig

from django_pgqueue.worker.pools.spawn import die_with_parent


class LabConfig(AppConfig):
    """Kills a worker process, even a paused one, when the lab that started it exits (Linux only)."""

    name = "testproject.lab"
    label = "pgqueue_lab"

    def ready(self) -> None:
        """Request SIGKILL on the parent's exit if the parent is the lab. Workers manage their own children."""
        parent = os.getppid()
        if str(parent) == os.environ.get("PGQUEUE_LAB_PARENT"):
            die_with_parent(parent)
