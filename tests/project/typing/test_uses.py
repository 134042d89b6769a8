"""What `python -m tests.project.typing` asks type checkers about; `tox -e checks` runs it."""

from __future__ import annotations

import pytest

from . import uses
from .__main__ import get_statement_lines


def test_typing_sample_has_44_valid_and_22_invalid_statements() -> None:
    assert (len(get_statement_lines("right")), len(get_statement_lines("wrong"))) == (44, 22)


def test_invalid_enqueue_arguments_also_fail_at_runtime() -> None:
    with pytest.raises(TypeError, match=r"^send\(\) missing a required argument: 'order_id'$"):
        uses.send.enqueue()
    with pytest.raises(TypeError, match=r"^report\(\) got an unexpected keyword argument 'copy'$"):
        uses.report.enqueue("2030-01-01", copy=True)
