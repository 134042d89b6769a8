"""`ScanPace`, which lets a scan of waiting jobs rest between its pages until something may have been missed."""

import math
import time
from dataclasses import dataclass


@dataclass(slots=True)
class ScanPace:
    """Whether a scan is in a *fast pass*, as its first pass is. Other threads may call only `hurry()`."""

    _requested_until: float = 0.0  # Monotonic times.
    _accepted_at: float = -math.inf
    _fast_passes: int = 0

    def hurry(self, delay: float = 0.0) -> None:
        """Read every row once more without resting, in a pass that begins at least `delay` seconds from now."""
        self._requested_until = max(self._requested_until, time.monotonic() + delay)

    def accept_request(self, *, is_first_page: bool) -> bool:
        """Apply any call of `hurry()` before a page. Return whether that ends a rest, so the scan must start over."""
        if self._requested_until < self._accepted_at:
            return False
        self._accepted_at, was_resting = time.monotonic(), not self.is_fast
        self._fast_passes = 1 if was_resting or is_first_page else 2
        return was_resting

    def end_pass(self) -> None:
        """Record that the scan has read its last page."""
        self._fast_passes = max(self._fast_passes - 1, 0)

    @property
    def is_fast(self) -> bool:
        """Whether the scan must not rest before its next page."""
        return self._fast_passes > 0
