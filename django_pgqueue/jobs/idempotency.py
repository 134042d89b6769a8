"""Derive idempotency keys. External services store them, so a formula must never change."""

from __future__ import annotations

import uuid

from ..serialization import add_to_payload, load_json_lenient
from .lease import Lease

_NAMESPACE = uuid.UUID("5f0f2c34-5a43-4b7e-9d0f-0a8c3f3f6d11")
_STORED_KEY = "idempotency_key"  # In the payload, because tasks and middleware pass headers on to other jobs.


def get_job_key(lease: Lease) -> str:
    """Return the key that all attempts of a job share."""
    payload = load_json_lenient(lease.payload) if f'"{_STORED_KEY}"' in lease.payload else None
    if isinstance(payload, dict) and isinstance(key := payload.get(_STORED_KEY), str):
        return key
    return derive_key(lease.task, lease.job_id, f"{lease.enqueued / 1_000_000:.6f}")


def store_job_key(payload: str, key: str) -> str:
    """Return the payload of a job that has this key, instead of one that depends on its ID."""
    return add_to_payload(payload, _STORED_KEY, key)


def derive_key(*parts: object) -> str:
    """Return a UUID string that depends only on the text of these values."""
    return str(uuid.uuid5(_NAMESPACE, " ".join(map(str, parts))))
