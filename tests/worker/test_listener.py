"""The loop listens on its own session: no hint stays unread, a lost session comes back, and none costs more."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import psycopg
import pytest
from django.db import connections

from django_pgqueue.conf import Options
from django_pgqueue.constants import State
from django_pgqueue.db import notify as db_notify
from django_pgqueue.db.notify import CHANNELS
from django_pgqueue.worker import listener
from django_pgqueue.worker.listener import NotificationListener
from django_pgqueue.worker.options import WorkerSettings
from django_pgqueue.worker.service import ServiceThread
from tests.support.stage import Stage
from tests.support.tools import session
from tests.worker.waking import QUICK_SECONDS, be_idle, enqueued, pick_up_seconds

pytestmark = pytest.mark.django_db(transaction=True)

LONG = 30.0


class Loop:
    """A loop's session and its hints, on the test's thread, and what they have told whom."""

    def __init__(self, **settings: Any) -> None:
        self.told: list[str] = []
        self.is_hinted = False
        loop: Any = self
        self.service = ServiceThread(
            "loop", name="a loop under test", using="default", use_prepared_statements=True
        )
        self.hints = NotificationListener(
            WorkerSettings(using="default", options=Options(), **settings),
            self.service,
            claimer=loop,
            limits=loop,
            cancellations=loop,
            wake_maintenance=self.told.append,
        )

    def notify(self, *, settings_changed: bool = False) -> None:
        self.told.append("queues" if settings_changed else "jobs")

    def request_unblock(self, keys: list[str], *, is_new: bool = False) -> None:
        self.told.append(f"limits {keys} {is_new}")

    def request_check(self) -> None:
        self.told.append("cancelled")

    def cycle(self, work: Callable[[], object] = lambda: None) -> list[str]:
        """Heed the hints, then do `work`, in one attempt; return what was told."""
        self.told.clear()

        def attempt() -> None:
            self.is_hinted = self.hints.process_notifications()
            work()

        error = self.service.attempt(attempt)
        if error is not None:
            raise error
        return list(self.told)


@pytest.fixture
def begin() -> Iterator[Callable[..., Loop]]:
    """Give a function that begins a loop on this thread; the test's own connection comes back afterwards."""
    own = connections["default"]
    begun: list[Any] = []

    def begin(**settings: Any) -> Loop:
        loop = Loop(**settings)
        begun.append(loop.service.connection_scope())
        begun[-1].__enter__()
        return loop

    yield begin
    for each in begun:
        each.__exit__(None, None, None)
    connections["default"] = own


def notify(channel: str, payload: str = "") -> None:
    with session("an enqueuer") as other:
        other.autocommit = True
        other.execute("SELECT pg_notify(%s, %s)", [channel, payload])


def pid() -> int:
    return int(connections["default"].connection.info.backend_pid)


def end_session(process: int) -> None:
    with session("an administrator") as other:
        other.execute("SELECT pg_terminate_backend(%s, 10000)", [process])


def test_a_new_session_listens_first_and_looks_for_everything_then(begin) -> None:
    loop = begin()
    told = loop.cycle()
    assert sorted(told) == sorted(["jobs", "blocked", "scheduled", "cancelled", "queues"])
    assert loop.cycle() == []
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT pg_listening_channels()")
        assert len(cursor.fetchall()) == len(told)


def test_each_hint_ends_the_wait_and_is_told_to_whom_it_concerns(begin) -> None:
    loop = begin()
    loop.cycle()
    for channel, payload, told, is_hinted in (
        (CHANNELS[State.READY], "", ["jobs"], True),
        (CHANNELS[State.BLOCKED], "käse", ["limits ['käse'] True", "blocked"], True),
        (
            CHANNELS[State.BLOCKED],
            "",
            ["blocked"],
            False,
        ),  # upkeep's alone: the loop needs not look more often
        (CHANNELS[State.SCHEDULED], "", ["scheduled"], False),
        (db_notify.CANCELLED, "", ["cancelled"], True),
        (db_notify.QUEUE_CHANGED, "", ["queues"], True),
    ):
        notify(channel, payload)
        assert loop.hints.wait(LONG), channel
        assert loop.cycle() == told
        assert loop.is_hinted == is_hinted
        assert not loop.hints.wait(0.01)


def by_cursor() -> None:
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT 1")


def test_a_hint_that_comes_beside_the_reply_to_a_statement_is_not_left_unread(begin) -> None:
    """The socket has nothing more to tell then: the driver has read it."""
    loop = begin()
    loop.cycle()

    def hinted_meanwhile() -> None:
        notify(CHANNELS[State.READY])
        by_cursor()
        by_cursor()

    loop.cycle(hinted_meanwhile)
    with mock.patch.object(
        loop.service.wakeup, "wait_with_socket", side_effect=AssertionError("it is read already")
    ):
        assert loop.hints.wait(LONG)
    assert loop.cycle() == ["jobs"]


def test_another_thread_wakes_it_too(begin) -> None:
    loop = begin()
    loop.cycle()
    for tell, told in (
        (loop.hints.notify_jobs_ready, "jobs"),
        (loop.hints.notify_cancellation, "cancelled"),
        (lambda: loop.hints.notify_limit_capacity(["a"]), "limits ['a'] False"),
    ):
        loop.told.clear()
        tell()
        assert loop.hints.wait(LONG)
        assert loop.told == [told]
        assert not loop.hints.wait(0.01)


def test_a_session_that_the_server_has_ended_is_found_out_at_once_and_the_next_one_listens(begin) -> None:
    """And it says what the server has said. Waits do not spin meanwhile."""
    loop = begin()
    loop.cycle()
    before = pid()
    end_session(before)
    assert loop.hints.wait(LONG)
    error = loop.service.attempt(loop.hints.process_notifications)
    assert "terminating connection due to administrator command" in str(error)
    since = time.monotonic()
    assert not loop.hints.wait(0.05)
    assert time.monotonic() - since >= 0.05

    assert "jobs" in loop.cycle()
    assert pid() != before
    notify(CHANNELS[State.READY])
    assert loop.hints.wait(LONG)
    assert loop.cycle() == ["jobs"]


@pytest.mark.parametrize("settings", [{"listen": False}, {"batch": True}])
def test_a_worker_that_shall_not_listen_does_not(begin, settings) -> None:
    loop = begin(**settings)
    assert loop.cycle(by_cursor) == []
    with connections["default"].cursor() as cursor:
        cursor.execute("SELECT pg_listening_channels()")
        assert cursor.fetchall() == []


def test_behind_a_pooler_it_polls_only_and_says_so_once(begin, caplog: pytest.LogCaptureFixture) -> None:
    """The process that a pooler's greeting names is not the one that answers."""
    caplog.set_level(logging.INFO, logger="django_pgqueue")
    loop = begin()
    with mock.patch.object(psycopg.ConnectionInfo, "backend_pid", 1):
        for _ in range(2):
            assert loop.cycle() == []
            assert not loop.hints.wait(0.01)
            assert loop.service.attempt(lambda: connections["default"].cursor().execute("SELECT 1 / 0"))
    assert [record.event for record in caplog.records] == ["not_listening"]


def test_where_the_server_refuses_to_listen_the_loop_goes_on(
    begin, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(listener, "QUEUE_CHANGED", "1 is no name")
    loop = begin()
    assert loop.cycle() == []
    assert not loop.hints.wait(0.01)
    assert loop.cycle(by_cursor) == []
    assert [record.event for record in caplog.records] == ["listen_failed"]


@pytest.mark.slow
def test_an_idle_worker_is_quick_also_after_its_session_was_lost(stage: Stage) -> None:
    worker = stage.worker("--interval", "30", "--lease", "120")
    be_idle(stage)
    assert pick_up_seconds(stage, enqueued()) < QUICK_SECONDS

    (before,) = stage.sessions(worker, "loop")
    stage.terminate(worker, "loop")
    stage.wait(
        lambda: [row["pid"] != before["pid"] for row in stage.sessions(worker, "loop")] == [True],
        "it has a new one",
    )
    be_idle(stage)
    assert pick_up_seconds(stage, enqueued()) < QUICK_SECONDS
    assert worker.output.count("The database is unavailable") == 1
    worker.stop()
    assert worker.wait() == 0
