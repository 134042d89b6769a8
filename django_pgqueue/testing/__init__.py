"""Helpers for testing tasks: inspect enqueued jobs, run them without a worker, and check idempotency.

The exports are imported lazily, because pytest loads this package's plugin before Django is configured.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .assertions import assert_enqueued, assert_not_enqueued, enqueued
    from .backend import ImmediateBackend
    from .faults import assert_idempotent
    from .runner import Attempt, Attempts, Outcome, arun_jobs, run_jobs
    from .schedules import fire_schedule

# If Django is set up, a test may enqueue before it uses a helper.
if "django_pgqueue.models" in sys.modules:
    import_module(".frozen_time", __name__)

_EXPORT_MODULES = {
    "Attempt": ".runner",
    "Attempts": ".runner",
    "ImmediateBackend": ".backend",
    "Outcome": ".runner",
    "arun_jobs": ".runner",
    "assert_enqueued": ".assertions",
    "assert_not_enqueued": ".assertions",
    "assert_idempotent": ".faults",
    "enqueued": ".assertions",
    "fire_schedule": ".schedules",
    "run_jobs": ".runner",
}

__all__ = [
    "Attempt",
    "Attempts",
    "ImmediateBackend",
    "Outcome",
    "arun_jobs",
    "assert_enqueued",
    "assert_idempotent",
    "assert_not_enqueued",
    "enqueued",
    "fire_schedule",
    "run_jobs",
]


if not TYPE_CHECKING:  # Otherwise, a type checker would accept any misspelled name.

    def __getattr__(name: str) -> Any:
        if name not in _EXPORT_MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        value = getattr(import_module(_EXPORT_MODULES[name], __name__), name)
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    return sorted(__all__)
