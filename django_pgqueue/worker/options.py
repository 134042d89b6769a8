"""The settings of one worker process, which `runworker` builds from its flags and the backend's options."""

from __future__ import annotations

import os
import secrets
import socket
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from .. import constants
from ..conf import Options

MAX_RECLAIM_INTERVAL_SECONDS = 3.0


class PoolKind(StrEnum):
    """What runs the jobs: see `--pool`."""

    THREADS = "threads"
    PROCESSES = "processes"


class Address(NamedTuple):
    """Where a port is: a host and its number; 0 for any that is free."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def generate_worker_id(name: str | None = None) -> str:
    """Return an id that no other run of any process has: `name` (or host and pid) and a random suffix.

    The suffix is what makes the id prove that a claim was this process's own.
    """
    prefix = name or f"{socket.gethostname()[:20]}-{os.getpid()}"
    return f"{prefix}-{secrets.token_hex(4)}"


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSettings:
    """A worker's settings. `queues` None means every queue; `excluded` are never taken. Times are `timedelta`."""

    using: str
    options: Options
    backend: str = "default"
    id: str = field(default_factory=generate_worker_id)
    queues: Sequence[str] | None = None
    excluded: frozenset[str] = frozenset()
    concurrency: int = constants.CONCURRENCY.default
    prefetch: int = constants.PREFETCH.default
    pool: PoolKind = PoolKind.THREADS
    lease: timedelta = constants.LEASE.default
    interval: timedelta = constants.POLL_INTERVAL.default
    shutdown_timeout: timedelta = constants.SHUTDOWN_TIMEOUT.default
    batch: bool = False
    listen: bool = True
    max_tasks: int | None = None
    max_memory: int | None = None  # MB: of the worker, or with `processes` of each child
    max_tasks_per_child: int | None = None
    health_port: Address | None = None
    health_file: Path | None = None
    metrics_port: Address | None = None

    @property
    def heartbeat_interval(self) -> timedelta:
        """Time between renewals: HEARTBEAT_INTERVAL, but never more than a third of this worker's lease."""
        return min(self.options.beat, self.lease / 3)

    @property
    def reclaim_seconds(self) -> float:
        """How often to look for expired leases: four times in a lease, but often enough for long ones."""
        return min(self.lease.total_seconds() / 4, MAX_RECLAIM_INTERVAL_SECONDS)

    def get_application_name(self, role: str) -> str:
        """Return what a session of this worker says it is, in `application_name`."""
        return f"pgqueue {self.id} {role}"
