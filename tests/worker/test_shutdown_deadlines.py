"""Tests for the order of a shutdown's deadlines."""

import threading
from datetime import timedelta
from unittest import mock

import pytest

from django_pgqueue.worker import shutdown, time_limits
from django_pgqueue.worker.leases import LeaseRegistry
from tests.worker.factories import make_lease, make_parent_job


def test_jobs_are_interrupted_then_killed_then_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    clock, supervisor = mock.Mock(), mock.Mock()
    monkeypatch.setattr(shutdown, "time", clock)
    supervisor.release_running_jobs.side_effect = lambda must_kill: must_kill
    registry = LeaseRegistry(threading.Event())
    registry.add([make_parent_job(make_lease())])
    stop = shutdown.Shutdown(timedelta(seconds=25), registry=registry, wake_loop=lambda: None)

    def advance_to(now: float) -> tuple[list[bool], bool]:
        clock.monotonic.return_value = now
        supervisor.reset_mock()
        stop.request()
        stop.release_jobs(supervisor)
        kills = [call.kwargs["must_kill"] for call in supervisor.release_running_jobs.call_args_list]
        return kills, stop.is_complete(during_outage=False)

    assert advance_to(0.0) == advance_to(24.9) == ([], False)
    assert advance_to(25.0) == advance_to(27.9) == ([False], False)
    assert advance_to(28.0) == advance_to(30.9) == ([True], False)
    assert advance_to(31.1) == ([True], True)


def test_request_from_the_idle_loop_does_not_wake_it() -> None:
    """The loop repeats the request while an outcome cannot be saved, and would otherwise spin."""
    wake_loop = mock.Mock()
    stop = shutdown.Shutdown(None, registry=LeaseRegistry(threading.Event()), wake_loop=wake_loop)
    stop.request_while_idle()
    assert (stop.stopping.is_set(), wake_loop.called) == (True, False)


def test_child_aborts_its_block_and_exits_before_the_parent_kills_it() -> None:
    assert time_limits.ABORT_BLOCK_SECONDS < time_limits.THREAD_WAIT_SECONDS
    exit_seconds = time_limits.COMMIT_CALLBACK_SECONDS + time_limits.THREAD_WAIT_SECONDS
    assert exit_seconds < time_limits.EXIT_TIMEOUT_SECONDS
