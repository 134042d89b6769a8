"""Tests for classifying and retrying database errors."""

import psycopg
import pytest
from django.db import DatabaseError, IntegrityError, OperationalError, connection, transaction

from django_pgqueue.db.errors import (
    MAX_CONFLICT_ATTEMPTS,
    is_connect_failure,
    is_transient_error,
    retry_on_conflict,
)


@pytest.mark.django_db
@pytest.mark.parametrize(
    "statement",
    [
        """SELECT '"\\u0000"'::jsonb::text::jsonb ->> 0""",
        "SELECT 1 / 0",
        "INSERT INTO django_pgqueue_job (task, state) VALUES ('x', 'no such state')",
        "SELECT repeat('x', 2000000000)::jsonb",
        "DO $$ BEGIN RAISE 'no' USING ERRCODE = '54000'; END $$",
        "DO $$ BEGIN RAISE 'a trigger says no'; END $$",
        # Django raises the same exception class for these as for a lost connection.
        "DO $$ BEGIN RAISE 'no' USING ERRCODE = 'HV000'; END $$",
        "DO $$ BEGIN RAISE 'no' USING ERRCODE = '38XYZ'; END $$",  # Unknown to psycopg.
        "SELECT * FROM no_such_table",
    ],
)
def test_error_in_sql_statement_does_not_count_as_database_outage(statement: str) -> None:
    with pytest.raises(DatabaseError) as caught, transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(statement)
    assert not is_transient_error(caught.value)


@pytest.mark.django_db
@pytest.mark.parametrize(
    "state", ["08006", "25006", "40001", "40P01", "53100", "55P03", "57P01", "57XYZ", "58030"]
)
def test_transient_database_errors_count_as_outages(state: str) -> None:
    with pytest.raises(DatabaseError) as caught, transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"DO $$ BEGIN RAISE 'not now' USING ERRCODE = '{state}'; END $$")
    assert is_transient_error(caught.value)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("conflict", [psycopg.errors.DeadlockDetected, psycopg.errors.SerializationFailure])
def test_transaction_conflict_is_retried_a_limited_number_of_times(conflict):
    runs = []

    def always_in_conflict():
        runs.append(1)
        raise OperationalError("again") from conflict("again")

    with pytest.raises(OperationalError):
        retry_on_conflict(always_in_conflict)
    assert len(runs) == MAX_CONFLICT_ATTEMPTS


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (OperationalError, psycopg.errors.QueryCanceled),
        (OperationalError, psycopg.errors.LockNotAvailable),
        (OperationalError, psycopg.OperationalError),
        (IntegrityError, psycopg.errors.UniqueViolation),
        (ValueError, ValueError),
    ],
)
def test_non_conflict_errors_are_not_retried(error, cause):
    """After a lost connection the commit may have succeeded, so a retry would be unsafe."""
    runs = []

    def raise_error():
        runs.append(1)
        raise error("no") from cause("no")

    with pytest.raises(error):
        retry_on_conflict(raise_error)
    assert len(runs) == 1


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("reason", ["no server", "connection limit", "pool exhausted"])
def test_connect_failure_is_distinguished_from_lost_connection(reason: str) -> None:
    role = f"limited_{connection.settings_dict['NAME']}"
    failing_connection = connection.copy()
    if reason == "no server":
        failing_connection.settings_dict["HOST"] = "/nonexistent"
    elif reason == "connection limit":
        failing_connection.settings_dict["USER"] = role
    else:
        failing_connection.alias = "a pool of its own"
        failing_connection.settings_dict["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1, "timeout": 0.1}
    with connection.cursor() as cursor:
        cursor.execute(f'CREATE ROLE "{role}" LOGIN CONNECTION LIMIT 0')
    first = failing_connection.copy(alias=failing_connection.alias)
    try:
        if reason == "pool exhausted":
            first.pool.open(wait=True)
            first.ensure_connection()
        with pytest.raises(OperationalError) as caught:
            failing_connection.ensure_connection()
    finally:
        first.close()
        if reason == "pool exhausted":
            first.close_pool()
        with connection.cursor() as cursor:
            cursor.execute(f'DROP ROLE "{role}"')
    assert is_connect_failure(caught.value)

    with pytest.raises(OperationalError) as caught, connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
    connection.close()
    assert not is_connect_failure(caught.value)
