"""A lease as a value: the right to end a job until a time, and where the job stood."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from operator import itemgetter
from types import MappingProxyType
from typing import Any, NamedTuple

from django.utils import timezone

from .payloads import decode_payload
from .states import Fencing

# (job id, generation, the claim's own time in microseconds since 1970): what every fenced write presents. A server that
# loses a committed claim (an asynchronous failover, a restore) gives the first two out again, for another claim.
Key = tuple[int, int, int]
# (negated priority, id): where a job stands in the claim index of its queue.
Position = tuple[int, int]
START: Position = (-32768, 0)
NOWHERE: Mapping[str, Position] = MappingProxyType({})
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class Lease(NamedTuple):
    """One claim of one job. `generation` is the fencing number that every later write must present.

    `claimed` is the claim's own time by the database's clock, `enqueued` and `started` (the first claim) are the job's:
    in whole microseconds since 1970, for a naive datetime would not come back equal in the hour that a clock is set
    back, and most jobs never need one. `payload` is the JSON text of the arguments, `workers` are those of the last
    claims, None if this one is the first, `headers` is JSON text, `expires_in` the seconds after the claim in which the
    job must have begun, `has_dependents` whether others wait for it, `waited` the seconds from when it was due to its
    claim, where its row tells, `duration` how far a renewal pushes the lease ahead. A claim returns the fields in their
    order, but for the last three, which the claimant knows.
    """

    job_id: int
    generation: int
    claimed: int
    attempt: int
    max_attempts: int
    task: str
    queue: str
    priority: int
    backend: str
    payload: str
    workers: list[str] | None
    enqueued: int
    started: int | None
    limit_key: str | None
    headers: str | None
    expires_in: float | None
    has_dependents: bool | None
    waited: float | None
    worker: str
    duration: timedelta
    fencing: Fencing

    def __repr__(self) -> str:
        """Name the claim, never the payload: a traceback or a log may show this."""
        return f"<Lease of job {self.job_id} ({self.task!r}), generation {self.generation}, worker {self.worker!r}>"

    @property
    def key(self) -> Key:
        """What every later write presents."""
        return self[:3]

    @property
    def worker_ids(self) -> list[str]:
        """The workers of the last claims, this one's last."""
        return [self.worker] if self.workers is None else self.workers

    @property
    def claimed_at(self) -> datetime:
        """The claim's own time, aware or naive as Django's times are."""
        return moment(self.claimed)

    @property
    def enqueued_at(self) -> datetime:
        """When the job was enqueued."""
        return moment(self.enqueued)

    @property
    def started_at(self) -> datetime | None:
        """When the job was claimed first."""
        return None if self.started is None else moment(self.started)

    @property
    def position(self) -> Position:
        """Where the job stood in the claim index."""
        return -self.priority, self.job_id

    @property
    def is_last_attempt(self) -> bool:
        """Whether the job fails permanently if this attempt fails or loses its lease."""
        return self.attempt >= self.max_attempts

    @property
    def is_strict(self) -> bool:
        """Whether a write after the lease has expired is refused although nobody has reclaimed the job."""
        return self.fencing == Fencing.STRICT

    def arguments(self) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and keyword arguments of the job. Raises InvalidPayload for another shape."""
        return decode_payload(self.payload)


_PRIORITY = itemgetter(Lease._fields.index("priority"))


def leases_of(rows: Sequence[tuple[Any, ...]], worker: str, duration: timedelta) -> list[Lease]:
    """Return what a claim came back with as leases of that worker, in no order."""
    claimant = (worker, duration, Fencing.TOKEN)
    return [Lease._make(row + claimant) for row in rows]


def best_first(leases: list[Lease]) -> list[Lease]:
    """Sort the leases by priority, then by id."""
    leases.sort()  # their first field
    leases.sort(key=_PRIORITY, reverse=True)
    return leases


def columns(leases: Sequence[Lease]) -> dict[str, Any]:
    """Return the keys of leases as a statement takes them: `ids`, `generations` and `claims`."""
    return {
        "ids": _array([lease[0] for lease in leases]),
        "generations": _array([lease[1] for lease in leases]),
        "claims": _array([lease[2] for lease in leases]),
    }


def left_alone(keys: Collection[Key]) -> dict[str, Any]:
    """Return the keys of jobs that a statement shall leave alone, as it takes them."""
    return {
        "held_ids": _array([key[0] for key in keys]),
        "held_generations": _array([key[1] for key in keys]),
        "held_claims": _array([key[2] for key in keys]),
    }


def microseconds(at: datetime) -> int:
    """Return a time as a lease carries it; a naive one is in the default time zone."""
    aware = at if at.tzinfo else timezone.make_aware(at, timezone.get_default_timezone())
    return (aware - EPOCH) // timedelta(microseconds=1)


def moment(microseconds: int) -> datetime:
    """Return the time that a lease carries so, aware or naive as Django's times are."""
    at = EPOCH + timedelta(microseconds=microseconds)
    has_zones = timezone.now().tzinfo is not None
    return at if has_zones else timezone.make_naive(at, timezone.get_default_timezone())


def _array(numbers: list[int]) -> str:
    """Return the text of a bigint[]: psycopg takes ten times as long to make it of a list, for each job."""
    return f"{{{','.join(map(str, numbers))}}}"
