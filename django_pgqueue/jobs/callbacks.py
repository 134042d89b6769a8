"""Enqueue the `on_failure` callbacks of jobs that have failed permanently.

When a job is enqueued, the backend stores the column values for its callback in the job's payload.
`jobs.finish` and `maintenance.expire` insert the callback in the transaction that marks the job as failed.
That requires no imports and runs no project code, so it also works after the job has crashed its worker.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from typing import Any

from ..log import log_extra, logger
from ..serialization import from_tagged_json, load_json_lenient
from .bulk import enqueue_jobs_with_different_options
from .enqueue import EnqueueRequest

# The stored fields of the callback's EnqueueRequest, each with functions that convert it to and from JSON.
_DURATION = (timedelta.total_seconds, lambda seconds: timedelta(seconds=seconds))
_CONVERTERS: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    **dict.fromkeys(("task", "queue", "backend", "limit_key"), (str, str)),
    **dict.fromkeys(("priority", "max_attempts", "limit_concurrency"), (int, int)),
    **dict.fromkeys(("limit_rate", "limit_burst"), (float, float)),
    # These are stored as objects rather than text, so that the admin can redact secrets in them.
    **dict.fromkeys(("payload", "headers"), (json.loads, json.dumps)),
    **dict.fromkeys(("delay", "expires_in"), _DURATION),
    "run_after": (datetime.isoformat, lambda text: datetime.fromisoformat(text).astimezone(UTC)),
}


def encode_failure_callback(request: EnqueueRequest) -> dict[str, Any]:
    """Serialize a job's `on_failure` callback, so that it can be stored in the job's JSON payload."""
    return {
        name: encode(value)
        for name, (encode, _) in _CONVERTERS.items()
        if (value := getattr(request, name)) is not None
    }


def decode_failure_callback(job_id: int, payload: str) -> EnqueueRequest | None:
    """Return the enqueue request for the callback in a failed job's payload, or None if it has no callback.

    A malformed callback, which raw SQL may have written, is logged and ignored.
    """
    decoded = load_json_lenient(payload) if '"on_failure"' in payload else None
    if not isinstance(decoded, dict) or (callback := from_tagged_json(decoded.get("on_failure"))) is None:
        return None
    try:
        callback["payload"]["args"] = [str(job_id)]
        return EnqueueRequest(
            **{name: decode(callback[name]) for name, (_, decode) in _CONVERTERS.items() if name in callback}
        )
    except (KeyError, TypeError, ValueError, OverflowError, RecursionError):
        logger.error(
            "Job %s: its failure callback was not enqueued, because on_failure in its payload is malformed",
            job_id,
            extra={**log_extra("failure_callback_invalid"), "job_id": job_id},
        )
        return None


def enqueue_failure_callbacks(failed_jobs: Iterable[tuple[int, str]], *, using: str) -> None:
    """Enqueue the `on_failure` callback task of each failed job that has one, in the caller's transaction.

    Each failed job is given as an (ID, payload) pair.
    """
    requests = [request for job in failed_jobs if (request := decode_failure_callback(*job))]
    if requests:
        enqueue_jobs_with_different_options(requests, using=using)
