"""Tests for the layout and colours of `pgqueue status`."""

import re

import pytest
from django.core.management.color import make_style

from django_pgqueue.management.subcommands.status import StatusReportSection, render_report_sections

TABLE = StatusReportSection(
    heading="HEADING",
    header=("QUEUE", "STATE", "DUE", "WHAT"),
    rows=[("busy", "stuck", "1", "a long story, told at length"), ("reports", "busy", "12", "a word")],
)
COLOUR = re.compile(r"\x1b\[([\d;]*)m")


def test_table_that_fits_is_not_split() -> None:
    assert render_report_sections([TABLE], 80).splitlines() == [
        "HEADING",
        "QUEUE    STATE  DUE  WHAT",
        "busy     stuck  1    a long story, told at length",
        "reports  busy   12   a word",
    ]


def test_wide_table_is_split_and_repeats_first_column() -> None:
    assert render_report_sections([TABLE], 30).splitlines() == [
        "HEADING",
        "QUEUE    STATE  DUE",
        "busy     stuck  1",
        "reports  busy   12",
        "QUEUE    WHAT",
        "busy     a long story, told at",
        "         length",
        "reports  a word",
    ]


def test_names_are_not_broken_at_any_width() -> None:
    name = "shop-worker-7d9f8b6c5d-x2x7k-1-0a1b2c3d"
    section = StatusReportSection(
        heading=f"INACTIVE QUEUES  {name}",
        header=("QUEUE", "STATE", "SERVED BY"),
        rows=[(name, "busy", f"{name} and 2 more")],
    )
    words = {name, "INACTIVE", "QUEUES", "QUEUE", "STATE", "SERVED", "BY", "busy", "and", "2", "more"}
    for width in range(120, 20, -1):
        text = render_report_sections([section], width)
        assert set(text.split()) == words
        assert width < 80 or max(map(len, text.splitlines())) <= width


@pytest.mark.parametrize("width", [30, 80])
def test_colours_do_not_change_the_layout(width: int) -> None:
    output = render_report_sections([TABLE], width, make_style("dark"))
    assert COLOUR.sub("", output) == render_report_sections([TABLE], width)
    assert output.startswith(make_style("dark").MIGRATE_LABEL("HEADING"))
