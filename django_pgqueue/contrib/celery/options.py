"""Validate Celery's task and call options, and translate them to this queue's options."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from ... import Backoff
from ...constants import EXPIRES
from ...exceptions import JobCrashed
from ...tasks.base import PgTask

# Celery does not retry exceptions by default. Unlike max_attempts=1, this policy still recovers crashed jobs.
RETRY_ONLY_CRASHES: dict[type[BaseException], Backoff | None] = {BaseException: None, JobCrashed: Backoff()}

CALL_OPTIONS = frozenset(
    {
        "countdown",
        "eta",
        "expires",
        "headers",
        "link",
        "link_error",
        "priority",
        "queue",
        "soft_time_limit",
        "time_limit",
    }
)

# These configure a broker, a result backend or Celery's monitoring.
IGNORED_OPTIONS = frozenset(
    {
        "MessageGroupId",
        "acks_late",
        "acks_on_failure_or_timeout",
        "argsrepr",
        "compression",
        "ignore_result",
        "kwargsrepr",
        "lazy",
        "reject_on_worker_lost",
        "retry",
        "retry_policy",
        "send_events",
        "serializer",
        "shadow",
        "shared",
        "store_errors_even_if_ignored",
        "throws",
        "track_started",
        "trail",
    }
)

UNSUPPORTED_OPTION_HINTS = {
    "exchange": "Use queue instead.",
    "pydantic": "Pass a dict, and validate it in the task.",
    "rate_limit": "Use native_options={'rate': Rate(...)}, which applies across all workers.",
    "routing_key": "Use queue instead.",
    "task_id": "Read the ID from the result. To prevent duplicates, use native_options={'unique_key': ...}.",
}


def reject_unsupported_options(
    caller: str, options: Mapping[str, Any], supported: Collection[str], hint: str = ""
) -> None:
    """Raise TypeError for unsupported Celery options, except those that are safe to ignore.

    The error message suggests what to use instead.
    """
    if options.get("serializer") not in (None, "json"):
        raise TypeError(
            f"{caller} does not support serializer={options['serializer']!r}. Pass JSON values, such as primary keys."
        )
    for name, value in options.items():
        if name in UNSUPPORTED_OPTION_HINTS:
            if value:
                raise TypeError(
                    f"{caller} does not support {name}={value!r}. {UNSUPPORTED_OPTION_HINTS[name]}"
                )
        elif name not in supported and name not in IGNORED_OPTIONS:
            hint = hint or f"The options are {', '.join(sorted(supported))}."
            raise TypeError(f"{caller} does not support the option {name!r}. {hint}")


def to_timedelta(value: float | timedelta | datetime) -> timedelta:
    """Convert seconds or a point in time to a duration from now. A naive datetime is in UTC, as in Celery."""
    if isinstance(value, datetime):
        return value.replace(tzinfo=value.tzinfo or UTC) - datetime.now(UTC)
    return value if isinstance(value, timedelta) else timedelta(seconds=float(value))


def convert_celery_time_limits(soft_limit: float | None, hard_limit: float | None) -> dict[str, Any]:
    """Convert Celery's soft and hard time limits, in seconds, to the `timeout` and `timeout_grace` options."""
    if not hard_limit:
        return {"timeout": to_timedelta(soft_limit)} if soft_limit else {}
    timeout = min(to_timedelta(soft_limit or hard_limit), to_timedelta(hard_limit))
    return {"timeout": timeout, "timeout_grace": to_timedelta(hard_limit) - timeout}


def apply_countdown_eta_and_expires(task: PgTask[..., Any], options: Mapping[str, Any]) -> PgTask[..., Any]:
    """Return a copy of a task with Celery's `countdown`, `eta` and `expires` options applied."""
    start = options.get("countdown") or options.get("eta")
    delay = max(to_timedelta(start or 0), timedelta(0))
    run_after = start.replace(tzinfo=start.tzinfo or UTC) if isinstance(start, datetime) else delay or None
    if options.get("expires") is None:
        return task.using(run_after=run_after)
    expires = to_timedelta(options["expires"])
    task = task.using(expires=max(expires, EXPIRES.minimum))
    if expires <= delay:
        # Celery accepts a task that expires before it is due, and revokes it. `using()` would reject it.
        # The extra minute keeps the start after the deadline,
        # which is always at least EXPIRES.minimum from now by the database's clock.
        return replace(task, run_after=datetime.now(UTC) + delay + timedelta(minutes=1))
    return task.using(run_after=run_after)


def to_list(value: Any) -> list[Any]:
    """Convert None, a single object or an iterable to a list."""
    return [] if value is None else list(value) if isinstance(value, Iterable) else [value]
