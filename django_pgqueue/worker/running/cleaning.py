"""Leaves a thread's database connections as new for the next job, whatever the last one did to them."""

from __future__ import annotations

from django.db import connections

from ...connections import close_all, discard, end_session, is_spoilt, name_connections
from ...sessions import Sessions
from .kept import Kept
from .unwinding import end_blocks


class Cleaning:
    """The connections of one thread that runs jobs. Costs next to nothing for a job that has used none."""

    def __init__(self, *, name: str, sessions: Sessions) -> None:
        name_connections(name)
        self._sessions = sessions
        self._kept: dict[str, Kept] = {}
        self._others: set[str] = set()  # aliases that are not on PostgreSQL
        for alias in connections:
            self._adopt(alias)

    def after(self) -> None:
        """Release or close every connection that the job used."""
        if self._is_untouched():
            return
        end_blocks()
        for alias in self._kept.keys() - set(connections):  # made by a job, and given up by one
            end_session(self._kept.pop(alias).connection)
        for alias in connections:
            if alias in self._kept:
                self._kept[alias].make_new()
            elif alias in self._others:
                _tidy(alias)
            else:  # made by the job
                discard(alias)
                self._adopt(alias)
        self._sessions.is_unopened = True

    def close(self) -> None:
        """Close the thread's connections, at its end."""
        close_all()

    def _adopt(self, alias: str) -> None:
        if connections[alias].vendor == "postgresql":
            self._kept[alias] = Kept(connections[alias], self._sessions)
        else:
            self._others.add(alias)

    def _is_untouched(self) -> bool:
        """Whether the job has opened no connection, and made no alias: then there is nothing to look at."""
        if not self._sessions.is_unopened or len(connections.settings) != len(self._kept):
            return False
        for kept in self._kept.values():  # noqa: SIM110 - a generator takes twice as long, in every job
            if not kept.is_unused:
                return False
        return True


def _tidy(alias: str) -> None:
    """Close a connection to a database other than PostgreSQL, because there is no portable way to reset it."""
    connection = connections[alias]
    try:
        if is_spoilt(connection):
            discard(alias)
        elif connection.connection is not None:
            connection.close()
    except Exception:  # a job can break a connection in any way; the next job must not care
        discard(alias)
    connection.queries_log.clear()
