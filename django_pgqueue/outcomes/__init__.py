"""How jobs end, and what people and code may do to them."""

from .endings import (
    Accepted,
    complete,
    end,
    end_singly,
    fail,
    release,
    settle,
)
from .operators import LOCK_WAIT, cancel, retry, run_now
from .replies import GONE, Reply
from .values import Ending, Settled, Spent

__all__ = [
    "GONE",
    "LOCK_WAIT",
    "Accepted",
    "Ending",
    "Reply",
    "Settled",
    "Spent",
    "cancel",
    "complete",
    "end",
    "end_singly",
    "fail",
    "release",
    "retry",
    "run_now",
    "settle",
]
