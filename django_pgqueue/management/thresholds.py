"""The threshold flags and the time-limited status query shared by `pgqueue status` and `pgqueue health`."""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import timedelta
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any

from django.core.management.base import CommandParser
from django.utils import translation

from ..constants import FAILURE_THRESHOLD, HEALTH_THRESHOLD, STATUS_TIMEOUT
from ..db.connections import adopt, close_all, limited
from ..db.sessions import cut
from ..monitoring.health import Thresholds
from ..monitoring.overview import Overview, overview
from .base import add_database, seconds, whole_number

_USUAL = Thresholds()
_TIMES = {
    "behind_after": "A queue is behind once a job has been due for so long (default: %(seconds)s).",
    "stuck_after": (
        "A queue is stuck once a job has been due, and none was claimed, for so long (default: %(seconds)s)."
    ),
    "snapshot_after": "A snapshot that keeps old rows is a warning after so long (default: %(seconds)s).",
}


def add_judging(parser: CommandParser) -> None:
    """Add the database, how long it may take, and from when on something is wrong."""
    add_database(parser)
    times = {
        "timeout": (STATUS_TIMEOUT.default, "How long the database may take (default: %(seconds)s)."),
        **{name: (getattr(_USUAL, name), text) for name, text in _TIMES.items()},
    }
    for name, (usual, text) in times.items():
        length = usual.total_seconds()
        parser.add_argument(
            _flag(name), default=length, metavar="SECONDS", help=text % {"seconds": f"{length:g}"}
        )
    parser.add_argument(
        "--failures",
        default=_USUAL.failures,
        metavar="N",
        help=f"So many failures of one kind within an hour are a warning (default: {_USUAL.failures}).",
    )


def thresholds_given(options: dict[str, Any]) -> Thresholds:
    """Return from when on something is wrong. Raises CommandError (exit code 2) for nonsense."""
    times = {name: seconds(_flag(name), options[name], HEALTH_THRESHOLD) for name in _TIMES}
    return Thresholds(**times, failures=whole_number("--failures", options["failures"], FAILURE_THRESHOLD))


def look(
    queues: Sequence[str] | None = None, /, *, thresholds: Thresholds, using: str, within: timedelta
) -> Overview:
    """Return the overview of the given queues (by default, all queues), in English.

    The queries use a separate thread and connection, so an unresponsive server or a locked table cannot block the
    caller. Raises TimeoutError after `within`. Database errors propagate.
    """
    answer: SimpleQueue[Overview | Exception] = SimpleQueue()
    session = []

    def ask() -> None:
        try:
            session.append(adopt(using, name="pgqueue look", opens_within=math.ceil(within.total_seconds())))
            with limited(using, within), translation.override(None):
                found = overview(queues, thresholds=thresholds, using=using)
            answer.put(found)
        except Exception as error:  # whatever it is, the caller's thread raises it
            answer.put(error)
        finally:
            close_all()

    Thread(target=ask, name="pgqueue-look", daemon=True).start()
    try:
        found = answer.get(timeout=within.total_seconds())
    except Empty:
        for connection in session:
            cut(connection)
        raise TimeoutError(f"the database has not answered within {within.total_seconds():g} s") from None
    if isinstance(found, Exception):
        raise found
    return found


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"
