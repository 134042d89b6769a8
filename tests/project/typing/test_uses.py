"""What `python -m tests.project.typing` asks type checkers about; `tox -e checks` runs it."""

from __future__ import annotations

import pytest

from . import uses
from .__main__ import lines_of


def test_there_are_44_right_uses_and_22_wrong_ones() -> None:
    assert (len(lines_of("right")), len(lines_of("wrong"))) == (44, 22)


def test_calls_that_type_checkers_find_are_refused_at_run_time_too() -> None:
    with pytest.raises(TypeError, match=r"^send\(\) missing a required argument: 'order_id'$"):
        uses.send.enqueue()
    with pytest.raises(TypeError, match=r"^report\(\) got an unexpected keyword argument 'copy'$"):
        uses.report.enqueue("2030-01-01", copy=True)
