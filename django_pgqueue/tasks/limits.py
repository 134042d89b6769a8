"""`Limit` and `Rate`, which declare a task's concurrency and rate limits. `policies.limits` enforces them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

from ..compat import InvalidTask
from ..constants import BURST, LIMIT_CONCURRENCY, MAX_LIMIT_KEY, RATE_COUNT, RATE_PER, Bound
from .arguments import KeyRule, build_key

# The limits that tasks share, by the path of each task that was given one.
_SHARED_LIMITS: dict[str, Limit] = {}


@dataclass(frozen=True, slots=True)
class Rate:
    """At most `count` starts `per` so long, spread evenly: of them `burst` may come at once.

    Raises ValueError for a rate that lets nothing start, TypeError for a number where a timedelta belongs.
    """

    count: int
    per: timedelta = timedelta(seconds=1)
    burst: int = 1

    def __post_init__(self) -> None:
        _check_integer("Rate count", self.count, RATE_COUNT)
        _check_integer("Rate burst", self.burst, BURST)
        if not isinstance(self.per, timedelta):
            raise TypeError(
                f"Rate per must be a datetime.timedelta, not {self.per!r}: write timedelta(minutes=1)"
            )
        if not RATE_PER.contains(self.per):
            raise ValueError(
                f"Rate per must be between {RATE_PER.minimum} and {RATE_PER.maximum}, not {self.per}"
            )

    @property
    def per_second(self) -> float:
        """Starts per second."""
        return self.count / self.per.total_seconds()


@dataclass(frozen=True, slots=True)
class Limit:
    """A limit that several tasks share: give the same one to each. `key` is as that of `@task(limit=…)`.

    Raises ValueError or TypeError for a limit that could hold nothing back, or would hold back everything.
    """

    key: KeyRule
    concurrency: int | None = None
    rate: Rate | None = None

    def __post_init__(self) -> None:
        if not callable(self.key) and not (isinstance(self.key, str) and self.key):
            raise TypeError(
                f"Limit key must be a non-empty str or a function of the arguments, not {self.key!r:.100}"
            )
        if self.concurrency is None and self.rate is None:
            raise ValueError(f"Limit({self.key!r}) limits nothing: give it concurrency=… or rate=Rate(…)")
        check_concurrency_and_rate(self.concurrency, self.rate)


class LimitRule(NamedTuple):
    """What a job carries of its limit: the key, and the numbers that hold for it."""

    key: str
    concurrency: int | None = None
    rate: float | None = None
    burst: float | None = None


def get_limit_rule(task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> LimitRule | None:
    """Return the limit of one call of a PgTask; None for none.

    A key is the task's own, unless it is that of a `Limit`; without one the task as a whole is limited. Raises
    InvalidTask for a key that does not fit.
    """
    limit, concurrency, rate = task.limit, task.concurrency, task.rate
    if isinstance(limit, Limit):
        key = build_key(limit.key, task, args, kwargs, option="limit")
        concurrency, rate = limit.concurrency, limit.rate
    elif limit is not None:
        suffix = build_key(limit, task, args, kwargs, option="limit")
        key = None if suffix is None else f"{task.module_path}:{suffix}"
    else:
        key = task.module_path if concurrency is not None or rate is not None else None
    if key is None:
        return None
    if len(key) > MAX_LIMIT_KEY:
        raise InvalidTask(
            f"The limit of {task.name} has the key {key[:60]!r}… of {len(key)} characters with the task's path, and at"
            f" most {MAX_LIMIT_KEY} fit: make it shorter, or give limit=Limit(…), whose key has no path."
        )
    return LimitRule(key, concurrency, rate and rate.per_second, rate and float(rate.burst))


def check_concurrency_and_rate(concurrency: object, rate: object) -> None:
    """Refuse what can be no rule. Raises TypeError or ValueError, naming the value."""
    if concurrency is not None:
        _check_integer("concurrency", concurrency, LIMIT_CONCURRENCY)
    if rate is not None and not isinstance(rate, Rate):
        raise TypeError(f"rate must be a Rate, not {rate!r:.100}: write Rate(100, per=timedelta(minutes=1))")


def register_shared_limit(path: str, limit: object) -> None:
    """Remember that the task at `path` was declared with this limit, if it is one to share."""
    if isinstance(limit, Limit):
        _SHARED_LIMITS[path] = limit
    else:
        _SHARED_LIMITS.pop(path, None)


def find_conflicting_limits() -> Iterator[tuple[str, str, Limit, Limit]]:
    """Give the tasks whose limits have one key and two rules, in pairs: both paths, and both limits."""
    first_paths: dict[KeyRule, str] = {}
    for path, limit in sorted(_SHARED_LIMITS.items(), key=lambda item: item[0]):
        other = first_paths.setdefault(limit.key, path)
        if _SHARED_LIMITS[other] != limit:
            yield other, path, _SHARED_LIMITS[other], limit


def _check_integer(name: str, value: object, bound: Bound) -> None:
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"{name} must be a whole number, not {value!r:.100}")
    if not bound.contains(value):
        raise ValueError(f"{name} must be between {bound.minimum} and {bound.maximum}, not {value}")
