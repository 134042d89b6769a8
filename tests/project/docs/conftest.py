"""Fixtures that provide the shop project in which the documentation's examples run."""

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from django.conf import settings
from django.db import connection
from django.db.models.signals import pre_save
from django.test import override_settings

from testproject.shop.models import Order, Receipt

from .blocks import ROOT, Page
from .recipes import install_models, write_project


@pytest.fixture
def forbid_warnings_about_mistakes(caplog: pytest.LogCaptureFixture, tmp_path: Path) -> Iterator[None]:
    """Fail if an example has caused a warning about a mistake, in this process or in a worker's log."""
    yield
    events = {getattr(record, "event", None) for record in caplog.get_records("call")}
    assert not events & {"context_misused", "unknown_limit", "unknown_queue"}
    for log in tmp_path.rglob("*.log"):
        assert not re.search(r"The task \S+ .*context\.", log.read_text(errors="replace"))


@pytest.fixture
def open_page(
    transactional_db: None, forbid_warnings_about_mistakes: None, tmp_path: Path
) -> Iterator[Callable[..., Page]]:
    """Return a function that opens a page. Its keyword arguments become global names in the examples.

    Example:
        with open_page("docs/topics/tasks.md", order=order) as page:
            examples = page.run(through="send_receipt.enqueue")
            assert examples.result.status == "READY"
    """
    with connection.cursor() as cursor:  # Keep small job IDs, such as 42, free for the examples.
        cursor.execute(
            "SELECT setval(name, nextval(name) + 1000) FROM (SELECT 'django_pgqueue_job_id_seq') seq (name)"
        )
    backend = settings.TASKS["default"]
    pre_save.connect(set_receipt_defaults, sender=Receipt)
    with override_settings(TASKS={"default": {**backend, "QUEUES": [*backend["QUEUES"], "emails"]}}):
        yield lambda path, /, **names: Page(ROOT / path, tmp_path, **names)
    pre_save.disconnect(set_receipt_defaults, sender=Receipt)


@pytest.fixture
def open_recipe(open_page: Callable[..., Page]) -> Iterator[Callable[..., ModuleType]]:
    """Return a function that runs a whole page, with tables for its models, and returns its module.

    Request this fixture before `harness`, so that the workers are killed before the tables are dropped.
    """
    with ExitStack() as cleanup:

        def run_page(path: str, /, **names: Any) -> ModuleType:
            page = cleanup.enter_context(open_page(path, **names))
            write_project(page)
            cleanup.enter_context(install_models(page))
            return page.run()

        yield run_page


def set_receipt_defaults(instance: Receipt, **kwargs: Any) -> None:
    """Fill in the fields that only the demo uses, so that examples can omit them."""
    instance.job_id = instance.job_id or 0
    instance.generation = instance.generation or 0


@pytest.fixture
def order(transactional_db: None) -> Order:
    return Order.objects.create(number="A-0", customer="Ada", email="ada@example.com", amount=20)
