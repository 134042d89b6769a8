"""Tests that run_jobs() keeps the database session's settings and temporary tables, as documented."""

from typing import Any

import pytest
from django.db import connection, transaction

from django_pgqueue import task
from django_pgqueue.testing import run_jobs


@task
def execute_in_transaction(statement: str) -> Any:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


def run_statements_as_jobs(*statements: str) -> list[Any]:
    execute_in_transaction.enqueue_many(statements)
    return [attempt.value for attempt in run_jobs(raise_errors=True)]


@pytest.mark.django_db
@pytest.mark.parametrize("command", ["SET", "SET LOCAL"])
def test_setting_outlasts_job_inside_test_transaction(command: str) -> None:
    assert run_statements_as_jobs(f"{command} lock_timeout = '7s'", "SHOW lock_timeout") == [None, "7s"]


@pytest.mark.django_db(transaction=True)
def test_commit_undoes_local_changes_without_test_transaction() -> None:
    create_table = "CREATE TEMP TABLE loaded (number int) ON COMMIT DROP"
    values = run_statements_as_jobs(
        create_table, create_table, "SET LOCAL lock_timeout = '7s'", "SHOW lock_timeout"
    )
    assert values == [None, None, None, "0"]
