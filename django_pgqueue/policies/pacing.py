"""`ScanPace`, which lets a scan of waiting jobs rest between its pages until something may have been missed."""

from dataclasses import dataclass


@dataclass(slots=True)
class ScanPace:
    """Whether a scan is in a *fast pass*, as its first pass is. Other threads may call only `hurry()`."""

    _is_requested: bool = True
    _fast_passes: int = 0

    def hurry(self) -> None:
        """Read every row once more without resting. A request in the middle of a pass lasts through the next."""
        self._is_requested = True

    def accept_request(self, *, is_first_page: bool) -> None:
        """Apply any call of `hurry()`. Call this before reading a page."""
        if self._is_requested:
            self._is_requested, self._fast_passes = False, 1 if is_first_page else 2

    def end_pass(self) -> None:
        """Record that the scan has read its last page."""
        self._fast_passes = max(self._fast_passes - 1, 0)

    @property
    def is_fast(self) -> bool:
        """Whether the scan must not rest before its next page."""
        return self._fast_passes > 0
