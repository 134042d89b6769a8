"""Limits: how they stand, and what people set instead of the rule that the jobs bring.

A limit is named by its key, as `pgqueue limits list` and the admin show it: `shop.tasks.send:tenant-42`, where the
task's path stands before a key of its own, or the key alone if tasks share it.
"""

from __future__ import annotations

from typing import Any

from django.db.models.functions import Now

from ..constants import BURST, LIMIT_CONCURRENCY, MAX_ACTOR, MAX_LIMIT_KEY, State
from ..db.notify import notify_after_commit
from ..db.routing import queue_database
from ..models import LimitState
from ..serialization import sanitize_text
from ..tasks.limits import Rate


def set_limit(
    key: str,
    /,
    *,
    concurrency: int | None = None,
    rate: Rate | None = None,
    by: str = "",
    using: str | None = None,
) -> None:
    """Let these numbers hold for a key, whatever its jobs bring, until `clear_limit`; what is None stays as it is.

    A concurrency of 0 admits nothing more. Jobs in hand are left alone. Raises TypeError or ValueError, naming the
    value, for what can be no limit.
    """
    _check_key(key)
    if concurrency is None and rate is None:
        raise ValueError(
            "set_limit needs concurrency=… or rate=Rate(…); clear_limit(key) brings back the jobs' rule"
        )
    changes: dict[str, Any] = {}
    if concurrency is not None:
        if isinstance(concurrency, bool) or not isinstance(concurrency, int):
            raise TypeError(f"concurrency must be a whole number, not {concurrency!r:.100}")
        if not 0 <= concurrency <= LIMIT_CONCURRENCY.maximum:
            raise ValueError(
                f"concurrency must be between 0 and {LIMIT_CONCURRENCY.maximum}, not {concurrency}"
            )
        changes["concurrency_override"] = concurrency
    if rate is not None:
        if not isinstance(rate, Rate):
            raise TypeError(
                f"rate must be a Rate, not {rate!r:.100}: write Rate(100, per=timedelta(minutes=1))"
            )
        changes |= {"rate_override": rate.per_second, "burst_override": float(rate.burst)}
    change_limit(key, changes, by=by, using=using)


def clear_limit(key: str, /, *, by: str = "", using: str | None = None) -> bool:
    """Let the rule of the jobs hold again for a key; return whether anything else had held."""
    using = queue_database(using)
    limit = LimitState.objects.using(using).filter(pk=str(key)).first()
    if limit is None or not limit.has_overrides:
        return False
    change_limit(limit.key, dict.fromkeys(LimitState.OVERRIDE_FIELDS), by=by, using=using)
    return True


def change_limit(key: str, changes: dict[str, Any], *, by: str, using: str | None = None) -> None:
    """Write an operator's columns, only these: workers write the others meanwhile. Then let workers look at the key."""
    using = queue_database(using)
    who = sanitize_text(str(by)[:MAX_ACTOR], MAX_ACTOR)
    LimitState.objects.using(using).update_or_create(
        key=key,
        defaults={**changes, "set_by": who, "set_at": Now()},
        # As one that has been idle for long: the burst cuts it.
        create_defaults={**changes, "set_by": who, "set_at": Now(), "tokens": BURST.maximum},
    )
    notify_after_commit(State.BLOCKED, using=using, key=key)


def _check_key(key: object) -> None:
    if not isinstance(key, str) or not key:
        raise TypeError(f"a limit is named by its key, a non-empty str, not by {key!r:.100}")
    if len(key) > MAX_LIMIT_KEY or sanitize_text(key, MAX_LIMIT_KEY) != key:
        raise ValueError(
            f"a limit's key has at most {MAX_LIMIT_KEY} storable characters, unlike {key[:60]!r}…"
        )
