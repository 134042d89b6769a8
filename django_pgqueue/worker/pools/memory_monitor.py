"""Enforce --max-memory for the thread pool, whose jobs use the memory of the worker's own process."""

import time

from ...log import log_extra, logger
from .spawn import ProcessRecycleLimits, get_process_memory_mb

MEMORY_CHECK_SECONDS = 2.0
# Warn if the worker reaches --max-memory sooner than this, because it would spend much of its time restarting.
EARLY_RECYCLE_SECONDS = 60.0


class MemoryMonitor:
    """Periodically compares this process's memory use with --max-memory, on the main thread."""

    def __init__(self, limit: int | None) -> None:
        self._limits = ProcessRecycleLimits(memory=limit)
        self._started_at = self._checked_at = time.monotonic()
        self._is_disabled = limit is None

    def should_restart_worker(self, *, jobs: int) -> bool:
        """Return whether the worker should exit and be restarted because it uses too much memory.

        This returns True only once, and logs the reason. `jobs` is the number of jobs claimed so far.
        """
        now = time.monotonic()
        if self._is_disabled or now - self._checked_at < MEMORY_CHECK_SECONDS:
            return False
        self._checked_at = now
        reason = self._limits.get_recycle_reason(memory=get_process_memory_mb(), tasks=jobs)
        if reason is None:
            return False
        self._is_disabled = True
        age = now - self._started_at
        is_early = age < EARLY_RECYCLE_SECONDS
        (logger.warning if is_early else logger.info)(
            "Exiting with code 0 after the running jobs finish, so that a supervisor can restart the worker: %s%s",
            reason,
            f"; the limit was reached after only {age:.0f} s, so consider raising it" if is_early else "",
            extra=log_extra("recycled"),
        )
        return True
