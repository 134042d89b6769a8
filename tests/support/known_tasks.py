"""Make a made-up task path resolve, because the arguments of an unknown task are hidden."""

from typing import Any

import pytest

from django_pgqueue import task
from django_pgqueue.tasks import registry


@task
def accept_anything(*args: Any, **kwargs: Any) -> None: ...


def define_task(monkeypatch: pytest.MonkeyPatch, path: str = "shop.tasks.send_receipt") -> None:
    """Let `path` name a task that accepts any arguments."""
    monkeypatch.setitem(registry._ALIASES, path, accept_anything.module_path)
