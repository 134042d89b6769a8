"""Notice that a signal such as SIGSTOP has suspended a child, whose parent would otherwise renew its lease for ever."""

import re
import time
from contextlib import suppress
from pathlib import Path

SAMPLE_SECONDS = 1.0
# The state of a process that a debugger has stopped is a lowercase "t".
_SUSPENDED_STATUS = re.compile(rb"^State:\tT.*^voluntary_ctxt_switches:\t(\d+)", re.MULTILINE | re.DOTALL)


class SuspensionTimer:
    """Measures how long a process has been suspended without a break. It needs Linux's /proc."""

    def __init__(self, pid: int) -> None:
        self._status = Path(f"/proc/{pid}/status")
        self._sampled_at = time.monotonic()
        self._switches: bytes | None = None  # At the latest sample, if the process was suspended.
        self.seconds = 0.0

    def sample_if_due(self) -> None:
        """Update `seconds`. Call this several times a second."""
        now = time.monotonic()
        if (elapsed := now - self._sampled_at) < SAMPLE_SECONDS:
            return
        previous, self._switches, self._sampled_at = self._switches, None, now
        with suppress(OSError):
            if match := _SUSPENDED_STATUS.search(self._status.read_bytes()):
                self._switches = match[1]
        # A process that has run between two samples, as it does under cpulimit, has switched context.
        if self._switches is None or self._switches != previous:
            self.seconds = 0.0
        else:  # After a long gap, the caller was suspended too, and the child is about to be resumed.
            self.seconds += min(elapsed, 2 * SAMPLE_SECONDS)
