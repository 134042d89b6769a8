"""An Event that is awaited together with a socket: no `set` is lost, and a socket's news is not taken for one."""

from __future__ import annotations

import gc
import os
import socket
import threading
import time
from collections.abc import Iterator

import pytest

from django_pgqueue.worker.service import WakeupEvent

LONG = 30.0


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Give two ends; what is sent into the first can be read from the second."""
    here, there = socket.socketpair()
    with here, there:
        yield here, there


def test_it_ends_with_set_with_news_on_the_socket_or_with_its_time(pair) -> None:
    here, there = pair
    woken = WakeupEvent()
    since = time.monotonic()
    assert not woken.wait_with_socket(there.fileno(), 0.05)
    assert 0.05 <= time.monotonic() - since < LONG
    assert not woken.is_set()

    threading.Timer(0.05, woken.set).start()
    assert not woken.wait_with_socket(there.fileno(), LONG)
    assert woken.is_set()
    assert not woken.wait_with_socket(there.fileno(), LONG)  # it is set already
    woken.clear()

    threading.Timer(0.05, here.send, [b"!"]).start()
    assert woken.wait_with_socket(there.fileno(), LONG)
    assert not woken.is_set()
    there.recv(1)
    here.close()
    assert woken.wait_with_socket(there.fileno(), LONG)  # the other end is gone
    assert time.monotonic() - since < LONG


def test_no_set_is_lost_whenever_it_comes(pair) -> None:
    """Each round waits for the one before: a lost one would cost `LONG`."""
    _, there = pair
    woken, answered = WakeupEvent(), threading.Event()
    rounds = 3000

    def ask() -> None:
        for _ in range(rounds):
            woken.set()
            answered.wait(LONG)
            answered.clear()

    asking = threading.Thread(target=ask)
    since = time.monotonic()
    asking.start()
    for _ in range(rounds):
        woken.wait_with_socket(there.fileno(), LONG)
        assert woken.is_set()
        woken.clear()
        answered.set()
    asking.join(LONG)
    assert time.monotonic() - since < LONG


def test_set_writes_only_while_somebody_waits_with_a_socket(pair, monkeypatch: pytest.MonkeyPatch) -> None:
    _, there = pair
    written: list[bytes] = []
    write = os.write

    def note(descriptor: int, data: bytes) -> int:
        written.append(data)
        return write(descriptor, data)

    monkeypatch.setattr(os, "write", note)
    woken = WakeupEvent()
    woken.set()
    assert woken.wait(LONG)
    woken.clear()
    woken.wait_with_socket(there.fileno(), 0)
    woken.set()
    assert written == []
    woken.clear()
    threading.Timer(0.05, woken.set).start()
    woken.wait_with_socket(there.fileno(), LONG)
    assert len(written) == 1


def test_its_pipe_is_closed_with_it(pair) -> None:
    _, there = pair
    woken = WakeupEvent()
    woken.wait_with_socket(there.fileno(), 0)
    assert woken._pipe is not None
    pipe = woken._pipe
    os.fstat(pipe[0])
    del woken
    gc.collect()
    for descriptor in pipe:
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(descriptor)
