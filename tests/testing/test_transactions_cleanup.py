"""Tests that run_jobs() resets connection settings and temporary tables between jobs."""

from __future__ import annotations

from typing import Any

from django.db import connection, transaction
from django.test import TestCase, TransactionTestCase
from psycopg.sql import SQL, Identifier

from django_pgqueue import task
from django_pgqueue.testing import run_jobs

_SETTINGS = "SELECT current_setting('shop.tenant', true), current_setting('lock_timeout'), current_user"


@task
def change_connection_settings() -> Any:
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT set_config('shop.tenant', '7', false), set_config(%s, '7s', false)", ["lock_timeout"]
        )
        cursor.execute("SET ROLE pg_monitor")
        cursor.execute(_SETTINGS)
        return cursor.fetchone()


@task
def change_local_settings() -> Any:
    """Use SET LOCAL and return the settings before and after the commit."""
    with connection.cursor() as cursor:
        with transaction.atomic():
            cursor.execute("SET LOCAL shop.tenant = '7'")
            cursor.execute("SET LOCAL lock_timeout = '7s'")
            cursor.execute(_SETTINGS)
            inside = cursor.fetchone()
        cursor.execute("SET TIME ZONE 'UTC'")
        cursor.execute(_SETTINGS)
        return [inside, cursor.fetchone()]


@task
def create_temporary_tables() -> Any:
    """Create temporary tables with and without ON COMMIT DROP."""
    with connection.cursor() as cursor:
        for _ in range(2):
            with transaction.atomic():
                cursor.execute("CREATE TEMP TABLE loaded (number int) ON COMMIT DROP")
                cursor.execute("INSERT INTO loaded VALUES (1)")
        cursor.execute(SQL("CREATE TEMPORARY TABLE {} (number int)").format(Identifier("Kept")))
        cursor.execute('SELECT count(*) FROM "Kept"')
        return cursor.fetchone()


class ConnectionCleanupTestsMixin:
    """Tests that run both with and without a test transaction."""

    def test_connection_settings_are_reset_after_transaction_or_job(self) -> None:
        for _ in range(2):
            change_connection_settings.enqueue()
            change_local_settings.enqueue()
        values = [attempt.value for attempt in run_jobs(raise_errors=True)]
        user = connection.settings_dict["USER"]
        for left, (inside, after) in zip(values[::2], values[1::2], strict=True):
            assert left == ["7", "7s", "pg_monitor"]
            assert inside == ["7", "7s", user]
            assert (after[0] or "", after[1]) == ("", "0")

    def test_temporary_tables_are_dropped_after_transaction_or_job(self) -> None:
        create_temporary_tables.enqueue()
        create_temporary_tables.enqueue()
        assert [attempt.value for attempt in run_jobs(raise_errors=True)] == [[0], [0]]


class CleanupInTransactionTests(ConnectionCleanupTestsMixin, TestCase):
    """Check cleanup in a TestCase, where savepoints emulate commits."""

    def test_connection_settings_set_by_test_are_preserved(self) -> None:
        with connection.cursor() as cursor:
            cursor.execute("SET LOCAL lock_timeout = '9s'")
            change_local_settings.enqueue()
            change_connection_settings.enqueue()
            run_jobs(raise_errors=True)
            cursor.execute("SHOW lock_timeout")
            assert cursor.fetchone() == ("9s",)


class CleanupInAutocommitTests(ConnectionCleanupTestsMixin, TransactionTestCase):
    """Check cleanup in a TransactionTestCase, with real commits."""
