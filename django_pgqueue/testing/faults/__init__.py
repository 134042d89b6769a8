"""Test helpers that inject crashes, lost leases and concurrent runs to check that a task is idempotent."""

from .assertions import FaultReport, assert_idempotent

__all__ = ["FaultReport", "assert_idempotent"]
