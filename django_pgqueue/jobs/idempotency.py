"""Derive idempotency keys. External services store them, so a formula must never change."""

from __future__ import annotations

import uuid

from .lease import Lease

_NAMESPACE = uuid.UUID("5f0f2c34-5a43-4b7e-9d0f-0a8c3f3f6d11")


def get_job_key(lease: Lease) -> str:
    """Return the key that all attempts of a job share."""
    return derive_key(lease.task, lease.job_id, f"{lease.enqueued / 1_000_000:.6f}")


def derive_key(*parts: object) -> str:
    """Return a UUID string that depends only on the text of these values."""
    return str(uuid.uuid5(_NAMESPACE, " ".join(map(str, parts))))
