"""Store the options that `using()` sets for a single job in its payload, and read them back."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from ..constants import EXPIRES, LEASE, TIMEOUT, TIMEOUT_GRACE
from ..retry import Backoff
from ..serialization import load_json_lenient
from .limits import Limit, Rate
from .options import ExtraOptions

# The `using()` options that are stored in the payload. Workers read only WORKER_OVERRIDES. The others take
# effect at enqueue time, and are stored so that a result can reconstruct the task as it was enqueued.
WORKER_OVERRIDES = ("lease", "backoff", "timeout", "timeout_grace")
JOB_OVERRIDES = (*WORKER_OVERRIDES, "expires", "limit", "on_duplicate")
_BOUNDS = {"lease": LEASE, "timeout": TIMEOUT, "timeout_grace": TIMEOUT_GRACE, "expires": EXPIRES}


def encode_option_overrides(task: ExtraOptions) -> dict[str, Any] | None:
    """Convert the options set with `task.using()` to JSON values to store in the job's payload.

    Return None if there are none. A limit whose key is a function cannot be serialized and is omitted.
    """
    encoded = {name: _encode_option(getattr(task, name)) for name in task.overridden}
    return {name: value for name, value in encoded.items() if value is not None} or None


def decode_execution_option_overrides(payload: str) -> dict[str, Any]:
    """Read the lease, backoff and timeout options that `task.using()` set for a job from its JSON payload."""
    if '"using"' not in payload:  # A substring search is much faster than parsing the JSON.
        return {}
    return decode_option_overrides(load_json_lenient(payload), WORKER_OVERRIDES)


def decode_option_overrides(payload: object, names: Sequence[str] = JOB_OVERRIDES) -> dict[str, Any]:
    """Read the options that were set with `task.using()` from a job's decoded payload.

    Return a dictionary of `PgTask` field values for the options in `names`. Invalid values, which a newer
    version or raw SQL may have written, are skipped.
    """
    using = payload.get("using") if isinstance(payload, dict) else None
    if not isinstance(using, dict):
        return {}
    decoded = {name: _decode_option(name, using[name]) for name in names if name in using}
    known = {name: value for name, value in decoded.items() if value is not None}
    return {**known, "overridden": tuple(known)} if known else {}


def _encode_option(value: object) -> Any:
    match value:
        case str():
            return value
        case timedelta():
            return value.total_seconds()
        case Backoff():
            times = {"base": value.base.total_seconds(), "cap": value.cap.total_seconds()}
            return {**times, "factor": value.factor, "jitter": value.jitter}
        case Limit(key=str(key), concurrency=concurrency, rate=rate, ordered=ordered):
            rate_values = rate and [rate.count, rate.per.total_seconds(), rate.burst]
            values = {"key": key, "concurrency": concurrency, "rate": rate_values}
            return (
                {**values, "ordered": True} if ordered else values
            )  # Older code skips a limit with this key.
    return None


def _decode_option(name: str, value: Any) -> Any:
    """Convert a stored JSON value to a task option, or return None if it is invalid."""
    try:
        if name in _BOUNDS:
            duration = timedelta(seconds=value)
            return duration if _BOUNDS[name].contains(duration) else None
        if name == "backoff":
            times = {key: timedelta(seconds=value[key]) for key in ("base", "cap")}
            return Backoff(**times, factor=value["factor"], jitter=value["jitter"])
        if name == "on_duplicate":
            return value if value in ("existing", "replace") else None
        return value if isinstance(value, str) else _decode_limit(**value)
    except KeyError, TypeError, ValueError, OverflowError:
        return None


def _decode_limit(key: str, concurrency: int | None, rate: list[Any] | None, ordered: bool = False) -> Limit:
    if rate is None:
        return Limit(key, concurrency, ordered=ordered)
    count, seconds, burst = rate
    return Limit(key, concurrency, Rate(count, timedelta(seconds=seconds), burst), ordered)
