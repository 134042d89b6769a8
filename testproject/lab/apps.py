"""The app that the lab's own worker processes have installed: they die with the lab."""

from __future__ import annotations

import os

from django.apps import AppConfig

from django_pgqueue.worker.pools.spawn import die_with_parent


class LabConfig(AppConfig):
    """Ends this process, even while it is stopped, when the lab that started it is gone (Linux)."""

    name = "testproject.lab"
    label = "pgqueue_lab"

    def ready(self) -> None:
        """Ask the kernel for SIGKILL at the parent's death; a worker's own child is the worker's to end."""
        parent = os.getppid()
        if str(parent) == os.environ.get("PGQUEUE_LAB_PARENT"):
            die_with_parent(parent)
