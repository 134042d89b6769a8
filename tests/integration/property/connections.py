"""Threads with separate database connections that simulate concurrent workers."""

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from django.db import connection

TIMEOUT_SECONDS = 30


class ConnectionThread:
    """A thread that runs callables on its own connection, with synchronous_commit off for speed."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._work: queue.SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._serve, name=f"session {name}", daemon=True)
        self._thread.start()
        self.do(lambda: connection.cursor().execute("SET synchronous_commit = off"))

    def do(self, work: Callable[[], Any]) -> Any:
        """Run `work` on this thread's connection and return its result."""
        reply: Future[Any] = Future()
        self._work.put((work, reply))
        return reply.result(TIMEOUT_SECONDS)

    def close(self) -> None:
        self._work.put(None)
        self._thread.join(TIMEOUT_SECONDS)
        assert not self._thread.is_alive()

    def _serve(self) -> None:
        try:
            while (item := self._work.get()) is not None:
                work, reply = item
                try:
                    reply.set_result(work())
                except BaseException as error:
                    reply.set_exception(error)
        finally:
            connection.close()


class ConnectionThreads:
    """Three connection threads shared by all Hypothesis examples."""

    def __init__(self) -> None:
        self.all = [ConnectionThread(name) for name in "ABC"]

    def close(self) -> None:
        for session in self.all:
            session.close()


def commit() -> None:
    connection.commit()
    connection.set_autocommit(True)


def rollback() -> None:
    connection.rollback()
    connection.set_autocommit(True)
