"""The file in which jobs note when something was, and when they noted it."""

import os
import time
from functools import cache


@cache
def _stamps():
    return open(os.environ["BENCHMARK_STAMPS"], "a", buffering=1)  # a line is one write


def record_timestamps(since):
    """Append that time and now."""
    _stamps().write(f"{since!r} {time.time()!r}\n")
