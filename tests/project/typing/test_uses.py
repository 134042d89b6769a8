"""Runtime checks of the sample code that `python -m tests.project.typing` type-checks."""

import pytest

from . import uses


def test_invalid_enqueue_arguments_also_fail_at_runtime() -> None:
    with pytest.raises(TypeError, match=r"^send\(\) missing a required argument: 'order_id'$"):
        uses.send.enqueue()
    with pytest.raises(TypeError, match=r"^report\(\) got an unexpected keyword argument 'copy'$"):
        uses.report.enqueue("2030-01-01", copy=True)
