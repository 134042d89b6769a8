"""Faults that a project's own test can let strike its own task, to see that the task has one effect."""

from .assertions import Proof, assert_one_effect, crash, lose_lease, run_twice

__all__ = ["Proof", "assert_one_effect", "crash", "lose_lease", "run_twice"]
