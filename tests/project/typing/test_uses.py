"""Runtime checks of the sample code that `python -m tests.project.typing` type-checks."""

from __future__ import annotations

import pytest

from . import uses
from .__main__ import get_statement_lines


def test_type_checking_sample_has_the_expected_number_of_statements() -> None:
    assert (len(get_statement_lines("valid_usage")), len(get_statement_lines("invalid_usage"))) == (50, 32)


def test_invalid_enqueue_arguments_also_fail_at_runtime() -> None:
    with pytest.raises(TypeError, match=r"^send\(\) missing a required argument: 'order_id'$"):
        uses.send.enqueue()
    with pytest.raises(TypeError, match=r"^report\(\) got an unexpected keyword argument 'copy'$"):
        uses.report.enqueue("2030-01-01", copy=True)
