"""Helpers for testing tasks: inspect enqueued jobs, run them without a worker, and check idempotency.

The exports are imported lazily, because pytest loads this package's plugin before Django is configured.
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING

lazy from .assertions import assert_enqueued, assert_not_enqueued, enqueued
lazy from .backend import ImmediateBackend
lazy from .faults import assert_idempotent
lazy from .runner import Attempt, Attempts, Outcome, run_jobs
lazy from .schedules import fire_schedule

# If Django is set up, a test may enqueue before it uses a helper.
if "django_pgqueue.models" in sys.modules:
    import_module(".frozen_time", __name__)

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

if TYPE_CHECKING:
    from .runner import arun_jobs
else:
    # mock.patch() does not see that an unused lazy name is an async function, so its mock could not be awaited.
    def __getattr__(name: str) -> object:
        if name != "arun_jobs":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from .runner import arun_jobs

        return arun_jobs


def __dir__() -> list[str]:
    return sorted(__all__) if "django_pgqueue.models" in sys.modules else []  # As in the parent package.
