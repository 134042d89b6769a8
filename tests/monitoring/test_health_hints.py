"""The commands that the health check suggests act on what the problem describes."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from django_pgqueue import operations
from django_pgqueue.tasks.registry import task_providers

from .overview import add_job

pytestmark = pytest.mark.django_db


@pytest.mark.parametrize(
    ("dedicated", "command"),
    [(["gpu"], "runworker -Q gpu"), (["other"], "runworker"), (ImportError(), "runworker -Q gpu")],
)
def test_suggested_worker_serves_a_queue_that_a_plain_worker_skips(
    dedicated: object, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    provider = SimpleNamespace(find_dedicated_queues=Mock(side_effect=[dedicated]))
    monkeypatch.setitem(task_providers, "library", provider)
    add_job(queue="gpu")
    (problem,) = operations.overview().problems
    assert problem.hint == f"start a worker: manage.py {command}"
