"""Enqueueing from a data migration that depends on `0001_initial`, when no later migration has run yet."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta

import pytest
from django.db import ProgrammingError, connection, transaction
from django.db.migrations.loader import MigrationLoader

from django_pgqueue import chain, task
from django_pgqueue.testing import run_jobs

pytestmark = pytest.mark.django_db


@task(limit="all-steps", concurrency=1)
def step(number: int) -> int:
    return number


@task(unique_key="only-one")
def unique() -> None: ...


@task
def start_backfill() -> None:
    chain(step.s(1), step.s(2)).enqueue()
    unique.enqueue()
    unique.enqueue()


@contextmanager
def hide_later_job_columns() -> Iterator[None]:
    loader = MigrationLoader(None)
    first, last = (
        state.models["django_pgqueue", "job"].fields
        for state in (loader.project_state(("django_pgqueue", "0001_initial")), loader.project_state())
    )
    with connection.cursor() as cursor:
        for name in last.keys() - first.keys():
            cursor.execute(f"ALTER TABLE django_pgqueue_job RENAME {name} TO hidden_{name}")
        yield
        for name in last.keys() - first.keys():
            cursor.execute(f"ALTER TABLE django_pgqueue_job RENAME hidden_{name} TO {name}")


def test_job_without_unique_key_needs_only_the_first_migration() -> None:
    with hide_later_job_columns():
        start_backfill.enqueue()
        step.using(run_after=timedelta(0), priority=1).enqueue(3)
        step.using(expires=timedelta(hours=1), headers={"tenant": 1}).enqueue(4)
    assert len(run_jobs(until_idle=True, raise_errors=True).done) == 6


@pytest.mark.parametrize(
    "enqueue",
    [start_backfill.func, unique.enqueue, lambda: step.enqueue_many([1])],
    ids=["workflow", "duplicate", "many"],
)
def test_error_for_missing_column_names_the_cause(enqueue: Callable[[], object]) -> None:
    unique.enqueue()
    with (
        hide_later_job_columns(),
        pytest.raises(ProgrammingError, match="data migration"),
        transaction.atomic(),
    ):
        enqueue()
