"""Faults that a project's own test can let strike its own task, to see that the task has one effect."""

from .assertions import FaultReport, assert_idempotent, crash, lose_lease, run_twice

__all__ = ["FaultReport", "assert_idempotent", "crash", "lose_lease", "run_twice"]
