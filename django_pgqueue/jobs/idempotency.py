"""Derive idempotency keys. External services store them, so a formula must never change."""

import uuid
from datetime import datetime

from ..serialization import add_to_payload, load_json_lenient
from .lease import Lease

_NAMESPACE = uuid.UUID("5f0f2c34-5a43-4b7e-9d0f-0a8c3f3f6d11")
_STORED_KEY = "idempotency_key"  # In the payload, because tasks and middleware pass headers on to other jobs.
_STORED_TIME = "first_enqueued_at"


def get_job_key(lease: Lease) -> str:
    """Return the key that all attempts of a job share."""
    key = _get_stored_text(lease, _STORED_KEY)
    return key or derive_key(lease.task, lease.job_id, f"{lease.enqueued / 1_000_000:.6f}")


def get_first_enqueued_at(lease: Lease) -> datetime:
    """Return when the job was enqueued or, if it has inherited its key, the first job with that key."""
    text = _get_stored_text(lease, _STORED_TIME)
    return datetime.fromisoformat(text) if text else lease.enqueued_at


def _get_stored_text(lease: Lease, name: str) -> str | None:
    payload = load_json_lenient(lease.payload) if f'"{name}"' in lease.payload else None
    return text if isinstance(payload, dict) and isinstance(text := payload.get(name), str) else None


def store_job_key(payload: str, key: str) -> str:
    """Return the payload of a job that has this key, instead of one that depends on its ID."""
    return add_to_payload(payload, _STORED_KEY, key)


def inherit_job_key(payload: str, lease: Lease) -> str:
    """Return the payload of a new job that continues the work of the job that `lease` owns."""
    payload = store_job_key(payload, get_job_key(lease))
    return add_to_payload(payload, _STORED_TIME, get_first_enqueued_at(lease).isoformat())


def derive_key(*parts: object) -> str:
    """Return a UUID string that depends only on the text of these values."""
    return str(uuid.uuid5(_NAMESPACE, " ".join(map(str, parts))))
