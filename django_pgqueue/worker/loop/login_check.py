"""Pause claims while the database rejects the worker's password, and exit so that a supervisor supplies a new one."""

import time
from dataclasses import dataclass

from ...constants import MAX_REFUSED_SECONDS_AT_RISK
from ...db.connections import find_login_refusal
from ...db.errors import first_line_of_error, is_login_refused
from ...jobs.running.claimed_job import ClaimedJob
from ...log import log_extra, logger
from ..leases import LeaseRegistry
from ..service import run_in_threads
from ..shutdown import Shutdown

LOGIN_CHECK_SECONDS = 1.0
MAX_WAIT_SECONDS = 2.0  # For a login or a log handler, which then continues on its own thread.
EXIT_AFTER_SECONDS = 10.0


@dataclass
class LoginCheck:
    """Verifies a job's refused login on a temporary connection. The loop keeps its own, to save outcomes.

    The state belongs to the loop, except that a temporary thread tries the login and records the result.
    """

    using: str
    registry: LeaseRegistry[ClaimedJob]
    shutdown: Shutdown
    refused_since: float | None = None  # In monotonic seconds.
    _check_at: float = 0.0

    @property
    def is_refused(self) -> bool:
        """Whether the latest login was refused, so that the worker must claim nothing."""
        return self.refused_since is not None

    def check_if_needed(self, *, was_job_refused: bool) -> None:
        """Try to log in if a job's login, or the latest check, was refused."""
        if (was_job_refused or self.is_refused) and time.monotonic() >= self._check_at:
            run_in_threads(lambda: self.record(find_login_refusal(self.using)), timeout=MAX_WAIT_SECONDS)
            self._check_at = time.monotonic() + LOGIN_CHECK_SECONDS

    def record(self, error: Exception | None) -> None:
        """Record a check's result or the loop's error. Stop the worker if refusals have lasted and no job runs."""
        if error is None or not is_login_refused(error) or self.shutdown.stopping.is_set():
            self.refused_since = None
            return
        reason = f"because the database rejects the login: {first_line_of_error(error)}"
        extra = log_extra("login_refused")
        patience = MAX_REFUSED_SECONDS_AT_RISK if len(self.registry) else EXIT_AFTER_SECONDS
        if (since := self.refused_since) is None:
            self.refused_since = time.monotonic()
            logger.warning("Pausing claims, %s", reason, extra=extra)
        elif time.monotonic() - since >= patience and not self.registry.has_unfinished_jobs:
            self.shutdown.record_failure()
            self.shutdown.request_with_timeout()
            run_in_threads(lambda: logger.error("Exiting, %s", reason, extra=extra), timeout=MAX_WAIT_SECONDS)
