"""Retry policy: pure decisions from an attempt and its exception, never a look at the database."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta

from .constants import RETRY_DELAY
from .exceptions import CrossDatabaseWrite, DoNotRetry, InvalidPayload, Retry


@dataclass(frozen=True, slots=True, kw_only=True)
class Backoff:
    """Exponential backoff with jitter.

    After attempt n the delay is `base * factor ** (n - 1)`, at most `cap`, less a random share of up
    to `jitter` (0 to 1), so that jobs that failed together do not return together.
    Raises ValueError for a policy that could give a negative, infinite or undefined delay, TypeError for a number where
    a timedelta belongs, or the other way round.
    """

    base: timedelta = timedelta(seconds=2)
    cap: timedelta = timedelta(hours=1)
    factor: float = 2.0
    jitter: float = 0.25

    def __post_init__(self) -> None:
        for name in ("base", "cap"):
            value = getattr(self, name)
            if not isinstance(value, timedelta):
                raise TypeError(
                    f"Backoff {name} must be a datetime.timedelta, not {value!r}: write timedelta(seconds=…)"
                )
        for name in ("factor", "jitter"):
            value = getattr(self, name)
            if not isinstance(value, int | float):
                raise TypeError(f"Backoff {name} must be a number, not {value!r}")
        if not timedelta(0) <= self.base <= self.cap <= RETRY_DELAY.maximum:
            raise ValueError(
                f"Backoff needs 0 <= base <= cap <= {RETRY_DELAY.maximum.days} days, not {self.base}, {self.cap}"
            )
        if not (math.isfinite(self.factor) and self.factor >= 1):
            raise ValueError(f"Backoff factor must be a finite number of at least 1, not {self.factor}")
        if not 0 <= self.jitter <= 1:
            raise ValueError(f"Backoff jitter must be between 0 and 1, not {self.jitter}")

    def delay(self, attempt: int, *, chance: Callable[[], float] = random.random) -> timedelta:
        """Return the wait after `attempt` (1 for the first); never negative, never above `cap`."""
        if not self.base:
            return timedelta(0)
        try:  # in floats: a whole factor's power would be a number of millions of digits
            seconds = self.base.total_seconds() * float(self.factor) ** max(attempt - 1, 0)
        except OverflowError:
            seconds = math.inf
        seconds = min(seconds, self.cap.total_seconds())
        return timedelta(seconds=seconds * (1 - self.jitter * chance()))


# About 5 s, 40 s, 5 min and 43 min, so that the default five attempts outlast an outage of half an hour.
DEFAULT_BACKOFF = Backoff(base=timedelta(seconds=5), factor=8.0)

# What decides for one kind of exception; None: its job is not tried again.
RetryRule = Backoff | Callable[[int, BaseException], timedelta | None] | None
RetryPolicy = (
    Backoff | Callable[[int, BaseException], timedelta | None] | Mapping[type[BaseException], RetryRule]
)


def next_delay(
    *,
    attempt: int,
    max_attempts: int,
    exception: BaseException,
    policies: Sequence[RetryPolicy | None],
    no_retry_on: tuple[type[BaseException], ...] = (),
    may_call: bool = True,
) -> timedelta | None:
    """Return the delay before the next attempt, or None if the job has failed permanently.

    The first policy that covers the exception applies. Callable policies are skipped unless `may_call` is true.
    If a policy raises or returns an invalid value, DEFAULT_BACKOFF applies, so that the failure is still recorded.
    """
    if attempt >= max_attempts:
        return None
    try:
        is_explicit_retry = isinstance(exception, Retry)
        if isinstance(exception, Retry):
            if exception.after is not None:
                return _clamp_delay(exception.after)
            if exception.__cause__ is not None:
                exception = exception.__cause__
        elif isinstance(exception, (DoNotRetry, CrossDatabaseWrite, InvalidPayload, *no_retry_on)):
            return None
        policy = next(
            (
                rule
                for rule in _iter_matching_rules(type(exception), policies)
                if may_call or rule is None or isinstance(rule, Backoff)
            ),
            DEFAULT_BACKOFF,
        )
        if isinstance(policy, Backoff):
            return policy.delay(attempt)
        delay = policy(attempt, exception) if policy is not None else None
        if delay is None:
            return DEFAULT_BACKOFF.delay(attempt) if is_explicit_retry else None
        return _clamp_delay(delay)
    except BaseException:  # the user's policy may raise anything
        return DEFAULT_BACKOFF.delay(attempt)


def strip_policy_callables(
    policy: RetryPolicy | None, exception_classes: Sequence[type[BaseException]]
) -> Backoff | dict[type[BaseException], Backoff | None] | None:
    """Return what a policy says of these exceptions without a function of the user's: so much can be sent."""
    if not isinstance(policy, Mapping):
        return policy if isinstance(policy, Backoff) else None
    return {
        exception_class: rule
        for exception_class in exception_classes
        for rule in _iter_matching_rules(exception_class, [policy])
        if rule is None or isinstance(rule, Backoff)
    }


def get_retry_policy_error(policy: object) -> str | None:
    """Say what is wrong with a retry policy; None if it is one."""
    if isinstance(policy, Mapping):
        for exception_class, item in policy.items():
            if not (isinstance(exception_class, type) and issubclass(exception_class, BaseException)):
                return f"must have exception classes as keys, not {exception_class!r}"
            if item is not None and not _is_backoff_or_function(item):
                return f"must have a Backoff, a callable or None for {exception_class.__name__}, not {item!r}"
        return None
    if _is_backoff_or_function(policy):
        return None
    expected = "a Backoff or a callable of (attempt, exception), or a dict of these by exception class"
    return f"must be {expected}, not {policy!r}"


def _is_backoff_or_function(value: object) -> bool:
    return isinstance(value, Backoff) or callable(value) and not isinstance(value, type)


def _iter_matching_rules(exception_class: type[BaseException], policies: Sequence[RetryPolicy | None]) -> Iterator[RetryRule]:
    """Give what each policy says of this kind of exception, if anything: the most specific class decides."""
    for policy in policies:
        if isinstance(policy, Mapping):
            yield from [policy[base] for base in exception_class.__mro__ if base in policy][:1]
        elif policy is not None:
            yield policy


def _clamp_delay(delay: timedelta) -> timedelta:
    max_delay: timedelta = RETRY_DELAY.maximum
    return min(max(delay, timedelta(0)), max_delay)
