"""Remember revoked task IDs and stamps, for the messages that were not waiting when `revoke()` was called.

Examples are a later step of a chain, a retry, and a job that a worker has claimed but not started.
"""

from collections.abc import Sequence
from datetime import timedelta
from hashlib import sha256

from ...db.connections import borrow_connection
from ...db.sql import fetch_all
from ...models.revocation import REVOCATION_PERIOD, Revocation


def record_revocations(keys: Sequence[str], *, using: str) -> None:
    """Revoke the messages that have one of these Celery IDs or "name=value" stamps."""
    revocations = [Revocation(key=_hash_key(key)) for key in keys]
    Revocation.objects.using(using).bulk_create(revocations, batch_size=10_000)  # Parameters are limited.


# This runs for every job and rarely finds a row, so it must be quick to build and to plan. Takes no lock.
# Index: pgqueue_revocation_key.
SELECT_REVOCATIONS = "SELECT FROM django_pgqueue_revocation AS r WHERE key = ANY (%(keys)s::text[])"
# Leaves out the revocations that are too old for the job, and those that an operator's later retry has overridden.
SELECT_APPLICABLE_REVOCATIONS = f"""{SELECT_REVOCATIONS}
    AND created_at > 'epoch'::timestamptz + %(since)s * interval '1 microsecond'
    AND NOT EXISTS (SELECT FROM django_pgqueue_event
                    WHERE job_id = %(id)s AND kind = 'retried' AND created_at > r.created_at)
"""


def is_revoked(job_id: int, enqueued: int, keys: Sequence[str], *, using: str) -> bool:
    """Return whether a job's Celery ID or one of its stamps is revoked. `enqueued` is in microseconds since 1970."""
    params = {
        "keys": "{" + ",".join(map(_hash_key, keys)) + "}",  # psycopg is slower to convert a list.
        "since": enqueued - REVOCATION_PERIOD // timedelta(microseconds=1),
        "id": job_id,
    }
    with borrow_connection(using):
        rows = fetch_all(SELECT_REVOCATIONS, params, using)
        return bool(rows and fetch_all(SELECT_APPLICABLE_REVOCATIONS, params, using))


def _hash_key(key: str) -> str:
    return sha256(key.encode(errors="surrogatepass")).hexdigest()
