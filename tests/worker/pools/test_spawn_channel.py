"""The line between a parent and a child: whole messages, and no wait for half a one."""

from __future__ import annotations

import pickle
import socket
import struct
import threading
import time
from collections.abc import Iterator

import pytest

from django_pgqueue.worker.pools.spawn import MessageChannel


@pytest.fixture
def ends() -> Iterator[tuple[MessageChannel, socket.socket]]:
    """Give one end as a line, and the other as what it is."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        yield MessageChannel(ours), theirs


def wire(message: object) -> bytes:
    text = pickle.dumps(message)
    return struct.pack("!Q", len(text)) + text


@pytest.mark.parametrize("size", [1, 3, 8, 20, 10_000])
def test_messages_come_whole_and_in_order_however_they_are_cut(
    size: int, ends: tuple[MessageChannel, socket.socket]
) -> None:
    line, other = ends
    said = ["one", {"two": 2}, "x" * 300, None]
    stream = b"".join(map(wire, said))
    found = []
    for start in range(0, len(stream), size):
        other.sendall(stream[start : start + size])
        found += list(line.receive())
    assert found == said
    assert list(line.receive()) == []  # nothing more, and no wait for it


def test_half_a_message_is_not_waited_for_and_not_given_when_its_process_has_ended(
    ends: tuple[MessageChannel, socket.socket],
) -> None:
    line, other = ends
    other.sendall(wire("whole") + wire("half" * 100)[:50])
    assert list(line.receive()) == ["whole"]
    since = time.monotonic()
    assert list(line.receive()) == []
    assert time.monotonic() - since < 1
    other.sendall(wire("half" * 100)[50:100])
    other.close()
    given = []
    with pytest.raises(EOFError):
        for message in line.receive_all():
            given.append(message)  # noqa: PERF402 - the end comes as an exception
    assert given == []


def test_what_had_come_whole_before_the_end_is_given(ends: tuple[MessageChannel, socket.socket]) -> None:
    line, other = ends
    other.sendall(wire(1) + wire(2))
    other.close()
    given = []
    with pytest.raises(EOFError):
        for message in line.receive_all():
            given.append(message)  # noqa: PERF402
    assert given == [1, 2]


def test_one_read_takes_a_bounded_bite_of_a_large_message(ends: tuple[MessageChannel, socket.socket]) -> None:
    line, other = ends
    large = "x" * 5_000_000
    speaker = threading.Thread(target=MessageChannel(other).send, args=(large,))
    speaker.start()
    found: list[object] = []
    turns = 0
    while not found:
        assert line.wait(10)
        found += list(line.receive())
        turns += 1
    speaker.join()
    assert found == [large]
    assert turns > 50  # between any two of them others have their turn


@pytest.mark.parametrize("junk", [b"\xff" * 8, struct.pack("!Q", 4) + b"junk"])
def test_what_is_no_message_raises(junk: bytes, ends: tuple[MessageChannel, socket.socket]) -> None:
    line, other = ends
    other.sendall(junk)
    with pytest.raises((ValueError, pickle.UnpicklingError)):
        list(line.receive())


def test_a_thread_that_waits_to_be_read_is_woken_by_the_end_of_the_line(
    ends: tuple[MessageChannel, socket.socket],
) -> None:
    line, _ = ends
    errors: list[OSError] = []

    def speak() -> None:
        try:
            line.send("x" * 10_000_000)
        except OSError as error:
            errors.append(error)

    speaker = threading.Thread(target=speak)
    speaker.start()
    speaker.join(0.3)
    assert speaker.is_alive()  # nobody reads
    line.shutdown()
    speaker.join(10)
    assert errors and not speaker.is_alive()
