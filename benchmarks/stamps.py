"""Write timestamps from jobs to a file for latency measurements."""

import os
import time
from functools import cache


@cache
def _stamps():
    return open(os.environ["BENCHMARK_STAMPS"], "a", buffering=1)  # a line is one write


def record_timestamps(since):
    """Append `since` and the current time to the timestamp file."""
    _stamps().write(f"{since!r} {time.time()!r}\n")
