"""Helpers for race tests: further connections, threads and row locks."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import psycopg
from django.db import connection

from testproject.lab.waiting import until

WAIT_TIMEOUT = timedelta(seconds=60)


def backend_pid() -> int:
    """Return the PostgreSQL backend PID of the current thread's connection."""
    connection.ensure_connection()
    return connection.connection.info.backend_pid


@contextmanager
def session(name: str = "second session") -> Iterator[psycopg.Connection]:
    """Yield a separate psycopg connection without autocommit. Uncommitted work is rolled back on exit."""
    params = {**connection.get_connection_params(), "application_name": name}
    params.pop("cursor_factory", None)
    with psycopg.connect(**params) as opened:
        try:
            yield opened
        finally:
            if not opened.closed:
                opened.rollback()


@contextmanager
def before_first_lock(change: Callable[[], object]) -> Iterator[None]:
    """Commit `change` on another connection after an operation has selected its jobs, and before it locks any."""
    pending = [change]

    def wrapper(execute: Any, sql: str, *args: Any) -> Any:
        if pending and "FOR UPDATE" in sql:
            DatabaseThread(pending.pop()).result()
        return execute(sql, *args)

    with connection.execute_wrapper(wrapper):
        yield
    assert not pending


def wait_until_blocked(pid: int) -> None:
    """Wait until the PostgreSQL backend with this PID is blocked on a lock."""

    def blocked() -> bool:
        with connection.cursor() as cursor:
            cursor.execute("SELECT cardinality(pg_blocking_pids(%s)) > 0", [pid])
            return bool(cursor.fetchone()[0])

    until(blocked, f"server process {pid} waits for a lock", within=WAIT_TIMEOUT)


@contextmanager
def lock_until_awaited(job_id: int) -> Iterator[None]:
    """Lock a job's row until this thread waits for it. As between two fenced blocks, polling never finds it free."""
    pid = backend_pid()
    with session() as holder:

        def release() -> None:
            is_awaited = "SELECT pg_backend_pid() = ANY (pg_blocking_pids(%s))"
            until(
                lambda: holder.execute(is_awaited, [pid]).fetchone()[0],
                "the lock is awaited",
                within=WAIT_TIMEOUT,
            )
            holder.rollback()

        holder.execute("SELECT FROM django_pgqueue_job WHERE id = %s FOR UPDATE", [job_id])
        thread = DatabaseThread(release)
        try:
            yield
        finally:
            thread.result()


class DatabaseThread:
    """Run a function on a thread with its own Django connection.

    `result()` joins the thread and returns the function's result or raises its exception.
    """

    def __init__(self, work: Callable[[], Any]) -> None:
        self._work = work
        self._connected = threading.Event()
        self._result: Any = None
        self._error: BaseException | None = None
        self.pid = 0
        self._thread = threading.Thread(target=self._run, name="second thread")
        self._thread.start()
        assert self._connected.wait(WAIT_TIMEOUT.total_seconds())

    @property
    def running(self) -> bool:
        return self._thread.is_alive()

    def result(self) -> Any:
        self._thread.join(WAIT_TIMEOUT.total_seconds() * 2)
        assert not self._thread.is_alive(), "the thread did not finish before the timeout"
        if self._error is not None:
            raise self._error
        return self._result

    def _run(self) -> None:
        try:
            self.pid = backend_pid()
            self._connected.set()
            self._result = self._work()
        except BaseException as error:
            self._error = error
        finally:
            self._connected.set()
            connection.close()


def run_concurrently(*functions: Callable[[], Any]) -> list[Any]:
    """Start the functions simultaneously on separate threads, and return their results."""
    barrier = threading.Barrier(len(functions))

    def gated(work: Callable[[], Any]) -> Callable[[], Any]:
        def run() -> Any:
            barrier.wait(WAIT_TIMEOUT.total_seconds())
            return work()

        return run

    threads = [DatabaseThread(gated(work)) for work in functions]
    return [thread.result() for thread in threads]


def run_in_lockstep(rounds: int, *functions: Callable[[int], Any]) -> list[list[Any]]:
    """Call each function `rounds` times on its own thread, with a barrier before each round."""
    barrier = threading.Barrier(len(functions))

    def stepping(work: Callable[[int], Any]) -> Callable[[], list[Any]]:
        def run() -> list[Any]:
            results = []
            for number in range(rounds):
                barrier.wait(WAIT_TIMEOUT.total_seconds())
                results.append(work(number))
            return results

        return run

    threads = [DatabaseThread(stepping(work)) for work in functions]
    return [thread.result() for thread in threads]
