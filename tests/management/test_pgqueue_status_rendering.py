"""A screen's parts as text that fits a terminal."""

from __future__ import annotations

import re

import pytest

from django_pgqueue.management.commands.pgqueue_status import Part, painted, plain

TABLE = Part(
    heading="HEADING",
    head=("QUEUE", "STATE", "DUE", "WHAT"),
    rows=[("busy", "stuck", "1", "a long story, told at length"), ("reports", "busy", "12", "a word")],
)
COLOUR = re.compile(r"\x1b\[([\d;]*)m")


def test_a_table_that_fits_is_one() -> None:
    assert plain([TABLE], 80).splitlines() == [
        "HEADING",
        "QUEUE    STATE  DUE  WHAT",
        "busy     stuck  1    a long story, told at length",
        "reports  busy   12   a word",
    ]


def test_a_narrow_terminal_gets_it_in_pieces_that_each_name_the_row() -> None:
    assert plain([TABLE], 30).splitlines() == [
        "HEADING",
        "QUEUE    STATE  DUE",
        "busy     stuck  1",
        "reports  busy   12",
        "QUEUE    WHAT",
        "busy     a long story, told at",
        "         length",
        "reports  a word",
    ]


@pytest.mark.parametrize("width", [30, 80])
def test_rich_shows_the_same_in_colours(width: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    shown = painted([TABLE], width)
    bare = [line.rstrip() for line in COLOUR.sub("", shown).splitlines()]
    assert bare == plain([TABLE], width).splitlines()
    assert "\x1b[1;31mstuck" in shown
    assert "\nbusy " in shown  # the name of a queue is no state
