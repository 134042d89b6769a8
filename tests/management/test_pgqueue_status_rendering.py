"""A screen's parts as text that fits a terminal."""

from __future__ import annotations

import re

import pytest
from django.core.management.color import make_style

from django_pgqueue.management.subcommands.status import Part, plain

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
def test_colours_do_not_change_the_layout(width: int) -> None:
    output = plain([TABLE], width, make_style("dark"))
    assert COLOUR.sub("", output) == plain([TABLE], width)
    assert "\x1b[31;1mbusy     stuck" in output
    assert "\nreports " in output


def test_row_is_coloured_by_its_state_and_not_by_its_name() -> None:
    style = make_style("dark")
    problems = Part(heading="1 problem", rows=[("warning", "text")])
    queues = Part(heading="QUEUES", head=("QUEUE", "STATE"), rows=[("stuck", "idle")])
    lines = plain([problems, queues], 80, style).splitlines()
    assert style.WARNING("warning  text") in lines
    assert "stuck  idle" in lines
