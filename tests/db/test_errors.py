"""What an error of the database means, and which ones are tried again."""

import psycopg
import pytest
from django.db import DatabaseError, IntegrityError, OperationalError, connection, transaction

from django_pgqueue.db.errors import MAX_CONFLICT_ATTEMPTS, is_connect_failure, is_outage, retry_conflicts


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
        # Django has the same name for these as for a lost connection.
        "DO $$ BEGIN RAISE 'no' USING ERRCODE = 'HV000'; END $$",
        "DO $$ BEGIN RAISE 'no' USING ERRCODE = '38XYZ'; END $$",  # and psycopg has none
        "SELECT * FROM no_such_table",
    ],
)
def test_a_refusal_of_what_was_asked_is_no_outage(statement: str) -> None:
    with pytest.raises(DatabaseError) as caught, transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(statement)
    assert not is_outage(caught.value)


@pytest.mark.django_db
@pytest.mark.parametrize(
    "state", ["08006", "25006", "40001", "40P01", "53100", "55P03", "57P01", "57XYZ", "58030"]
)
def test_a_server_that_is_away_or_busy_or_in_conflict_says_nothing_about_a_row(state: str) -> None:
    with pytest.raises(DatabaseError) as caught, transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"DO $$ BEGIN RAISE 'not now' USING ERRCODE = '{state}'; END $$")
    assert is_outage(caught.value)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("conflict", [psycopg.errors.DeadlockDetected, psycopg.errors.SerializationFailure])
def test_conflicts_without_end_are_tried_a_bounded_number_of_times(conflict):
    runs = []

    def always_in_conflict():
        runs.append(1)
        raise OperationalError("again") from conflict("again")

    with pytest.raises(OperationalError):
        retry_conflicts(always_in_conflict)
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
def test_only_what_the_server_surely_rolled_back_is_run_again(error, cause):
    """A lost connection leaves the commit uncertain: that is settled by reading the row, not by a second run."""
    runs = []

    def refused():
        runs.append(1)
        raise error("no") from cause("no")

    with pytest.raises(error):
        retry_conflicts(refused)
    assert len(runs) == 1


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("why", ["no server", "no place", "no place in the pool"])
def test_a_session_that_cannot_be_had_is_told_from_one_that_was_lost(why: str) -> None:
    role = f"limited_{connection.settings_dict['NAME']}"
    wanted = connection.copy()
    if why == "no server":
        wanted.settings_dict["HOST"] = "/nonexistent"
    elif why == "no place":
        wanted.settings_dict["USER"] = role
    else:
        wanted.alias = "a pool of its own"
        wanted.settings_dict["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1, "timeout": 0.1}
    with connection.cursor() as cursor:
        cursor.execute(f'CREATE ROLE "{role}" LOGIN CONNECTION LIMIT 0')
    first = wanted.copy(alias=wanted.alias)
    try:
        if why == "no place in the pool":
            first.pool.open(wait=True)
            first.ensure_connection()
        with pytest.raises(OperationalError) as caught:
            wanted.ensure_connection()
    finally:
        first.close()
        if why == "no place in the pool":
            first.close_pool()
        with connection.cursor() as cursor:
            cursor.execute(f'DROP ROLE "{role}"')
    assert is_connect_failure(caught.value)

    with pytest.raises(OperationalError) as caught, connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
    connection.close()
    assert not is_connect_failure(caught.value)
