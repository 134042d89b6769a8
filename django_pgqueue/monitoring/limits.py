"""Query and describe concurrency and rate limits, for `operations` and the admin."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from fractions import Fraction
from math import ceil
from typing import Any

from django.db.models import F, Q
from django.db.models.functions import Now
from django.utils.translation import gettext as _

from ..constants import RATE_PER
from ..db.routing import get_queue_database
from ..db.sql import fetch_dicts
from ..models import LimitState
from ..policies.limits import EFFECTIVE_LIMITS, IS_LIMIT_PAUSED
from ..redaction import redact_secrets
from ..text.formatting import format_number
from .counts import count_jobs_by_limit
from .keys import mask_limit_keys, unmask_limit_key

MAX_HELD_LIMITS = 500
IS_PAUSED = Q(paused_until__gt=Now())
MAY_BE_IN_DEBT = Q(tokens__lt=0)  # The rate may have repaid it since.


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitStatus:
    """The settings and job counts of a concurrency or rate limit, with any operator overrides applied.

    `key` identifies the limit, which all jobs with that key share. `concurrency` is the maximum number of
    those jobs that can be ready or running concurrently. `rate` is the number of job starts allowed per second,
    and `burst` is how many jobs the rate limit lets start together after an idle period. A setting of `None`
    means unlimited.

    `active` counts the ready and running jobs, and `blocked` counts the jobs that are waiting for this limit.
    `next_token_in` is the time until the rate limit allows another start, or `None` if a start is allowed now or
    there is no rate limit.

    `is_ordered` says whether the jobs run in the order of their IDs, and `head_id` is then the first job in line.
    `is_held` is true while no job can be unblocked, because that job is scheduled for later or the limit is
    paused. `paused_for` is the rest of the pause that the job `paused_by_job_id` has requested, or `None`.
    `in_debt_for` is the time until the rate has repaid what `spend()` has booked, or `None` if that is under a second.
    """

    key: str
    concurrency: int | None
    rate: float | None
    burst: float | None
    active: int = 0
    blocked: int = 0
    next_token_in: timedelta | None
    is_ordered: bool = False
    head_id: int | None = None
    is_held: bool = False
    paused_for: timedelta | None = None
    paused_by_job_id: int | None = None
    in_debt_for: timedelta | None = None

    @property
    def is_known(self) -> bool:
        """Whether a concurrency or rate limit has been stored for this key."""
        return self.concurrency is not None or self.rate is not None

    @property
    def is_full(self) -> bool:
        """Whether the active jobs have reached the concurrency limit."""
        return self.concurrency is not None and self.active >= self.concurrency

    @property
    def rule(self) -> str:
        """A translated summary of the limit, such as "concurrency 2, 100/m, burst 5"."""
        return format_limit_rule(self.concurrency, self.rate, self.burst, is_ordered=self.is_ordered)


def format_limit_rule(
    concurrency: int | None, rate: float | None, burst: float | None, *, is_ordered: bool = False
) -> str:
    """Format a limit's values for display. Return an empty string if it is unlimited."""
    parts = [_("ordered")] if is_ordered else []
    if concurrency is not None and not (is_ordered and concurrency == 1):
        parts.append(_("concurrency %(count)s") % {"count": format_number(concurrency)})
    if rate is not None:
        parts.append(format_rate(rate))
        if burst is not None and burst != 1:
            parts.append(
                _("burst %(count)s") % {"count": format_number(int(burst) if burst % 1 == 0 else burst)}
            )
    return ", ".join(parts)


_RATE_UNITS = {"s": 1, "m": 60, "h": 3600, "d": 86400}


def format_rate(rate: float) -> str:
    """Format a rate limit, given in job starts per second, as text such as "100/m", which `parse_rate()` accepts.

    The text stands for the same rate, with as few of a unit as possible, as in "1/7m", and then the shortest unit.
    """
    choices = []
    for unit, seconds in _RATE_UNITS.items():
        exact = Fraction(rate) * seconds
        # parse_rate() limits both the period and the digits of the count.
        if most := min(int(RATE_PER.maximum.total_seconds()) // seconds, (10**13 - 1) // ceil(exact)):
            nearest = exact.limit_denominator(most)
            error = max(abs(nearest / exact - 1), 1e-12)  # A smaller error comes from the float.
            choices.append((error, nearest.denominator, nearest.numerator, unit))
    _error, units, count, unit = min(choices)
    return f"{count}/{units if units > 1 else ''}{unit}"


# The time until the bucket holds `{0}` tokens. A huge debt at a slow rate would overflow an interval.
_REFILL_TIME = "LEAST(({0} - rule.tokens) / rule.rate, 1e10) * interval '1 second'"
# Select each key's effective limit, in which an operator's override takes precedence. The settings are NULL
# for a key that no worker has processed yet. Raw SQL shares the rule with the unblocking query. Takes no row locks.
LIMIT_SETTINGS = f"""
    WITH {EFFECTIVE_LIMITS}
    SELECT k.key, rule.concurrency, rule.rate, rule.burst, rule.is_ordered IS TRUE AS is_ordered, rule.head_id,
           rule.is_held IS TRUE AS is_held, l.paused_until - statement_timestamp() AS paused_for, l.paused_by_job_id,
           CASE WHEN rule.tokens < 1 THEN {_REFILL_TIME.format(1)} END AS next_token_in,
           CASE WHEN rule.tokens <= -rule.rate THEN {_REFILL_TIME.format(0)} END AS in_debt_for
    FROM unnest(%(keys)s::text[]) WITH ORDINALITY AS k (key, n) LEFT JOIN rule ON rule.key = k.key
    LEFT JOIN LATERAL (
        SELECT * FROM django_pgqueue_limitstate AS l WHERE l.key = k.key AND {IS_LIMIT_PAUSED} LIMIT 1) AS l ON true
    ORDER BY k.n
"""


def fetch_limit_settings(keys: Sequence[str], *, using: str) -> list[LimitStatus]:
    """Return the status of each limit without counting its jobs, so `active` and `blocked` are 0."""
    return [LimitStatus(**row) for row in fetch_dicts(LIMIT_SETTINGS, {"keys": list(keys)}, using)]


def fetch_held_limits(
    condition: Q, *, using: str, redact: Callable[[Any], Any] = redact_secrets
) -> list[LimitStatus]:
    """Return the settings of the matching limits that are paused or in debt, longest pause first, with masked keys."""
    rows = (
        LimitState.objects.using(using)
        .filter(condition)
        .order_by(F("paused_until").desc(nulls_last=True), "tokens")
    )
    if not (keys := list(rows.values_list("key", flat=True)[:MAX_HELD_LIMITS])):
        return []
    pairs = zip(
        fetch_limit_settings(keys, using=using),
        mask_limit_keys(keys, using=using, redact=redact),
        strict=True,
    )
    return [replace(limit, key=key) for limit, key in pairs if limit.paused_for or limit.in_debt_for]


def limit_status(keys: Sequence[str], /, *, using: str | None = None) -> list[LimitStatus]:
    """Return the effective settings and job counts of limits.

    The cost grows with the number of jobs that the limits block.

    Args:
        keys: The limit keys, which may be masked.
        using: The database alias. Defaults to the queue's database.

    Returns:
        A list with one `LimitStatus` per key, in the order of `keys`. `is_known` is false for a key that has
        no stored limit.

    Raises:
        TypeError: If `keys` is a single string.
        ValueError: If no limit or job has a masked key.
    """
    if isinstance(keys, str):
        raise TypeError("limit_status() takes a list of keys. Write limit_status([key]) for one.")
    using = get_queue_database(using)
    stored_keys = [unmask_limit_key(key, using=using) for key in keys]
    jobs = count_jobs_by_limit(stored_keys, using=using)
    return [
        replace(limit, key=key, active=jobs[limit.key]["active"], blocked=jobs[limit.key]["blocked"])
        for key, limit in zip(keys, fetch_limit_settings(stored_keys, using=using), strict=True)
    ]
