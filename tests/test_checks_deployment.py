"""Tests for the warnings of `check --deploy`."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
from django.core import checks
from django.db import connection

from django_pgqueue import checks as pgqueue_checks
from django_pgqueue.checks import check_database_servers, check_production_settings

ROLE = "pgqueue_deployed"


def get_warning_ids(messages: list[checks.CheckMessage]) -> list[str]:
    """Assert that each message is a warning with a hint, and return the IDs."""
    assert all(message.hint and isinstance(message, checks.Warning) for message in messages)
    return [str(message.id).removeprefix("django_pgqueue.") for message in messages]


@pytest.fixture
def worker_role(db: None) -> Iterator[None]:
    """Switch the connection to a role that has only the privileges that a worker needs."""
    with connection.cursor() as cursor:
        # Lock before granting. Otherwise autovacuum could hold the table while waiting for the grants, and
        # deadlock with a later ALTER TABLE.
        cursor.execute("LOCK TABLE django_pgqueue_job IN SHARE UPDATE EXCLUSIVE MODE")
        cursor.execute(f"CREATE ROLE {ROLE}")
        cursor.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {ROLE}")
        cursor.execute(f"GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {ROLE}")
        cursor.execute(f"SET LOCAL ROLE {ROLE}")
        yield
        cursor.execute("RESET ROLE")


def run_server_checks() -> list[checks.CheckMessage]:
    return check_database_servers(databases=["default"])


@pytest.fixture
def override_server_settings(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Return a function that overrides the PostgreSQL settings that the checks see."""
    fetch_config = pgqueue_checks._fetch_server_config

    def change(**settings: str) -> None:
        def changed(using: str) -> pgqueue_checks.DatabaseServerConfig:
            config = fetch_config(using)
            return config._replace(settings={**config.settings, **settings})

        monkeypatch.setattr(pgqueue_checks, "_fetch_server_config", changed)

    return change


def test_valid_deployment_has_no_warnings(worker_role: None) -> None:
    assert check_production_settings() == []
    assert run_server_checks() == []


def test_deployment_checks_run_only_with_deploy_flag(settings: Any) -> None:
    """Database access is blocked, so any query fails the test."""
    settings.DEBUG = True
    assert "django_pgqueue.W011" not in [message.id for message in checks.run_checks()]
    deploy = checks.run_checks(include_deployment_checks=True)
    assert [message.id for message in deploy if "pgqueue" in str(message.id)] == ["django_pgqueue.W011"]


def test_very_short_lease_warns(settings: Any) -> None:
    backend = settings.TASKS["default"]
    settings.TASKS = {"default": {**backend, "OPTIONS": {"LEASE": timedelta(seconds=2)}}}
    (message,) = check_production_settings()
    assert get_warning_ids([message]) == ["W012"]
    assert "LEASE of TASKS['default'] is 2 s" in message.msg


def test_check_recommends_database_role_settings_behind_connection_pooler(
    worker_role: None, override_server_settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    override_server_settings(
        idle_in_transaction_session_timeout="0",
        client_connection_check_interval="0",
        default_transaction_isolation="serializable",
    )
    assert run_server_checks() == []
    monkeypatch.setattr(pgqueue_checks, "is_direct_connection", lambda using: False)
    (message,) = run_server_checks()
    assert get_warning_ids([message]) == ["W013"]
    assert message.hint.startswith("These settings affect every client of the role")
    assert f"ALTER ROLE {ROLE} SET client_connection_check_interval = '2s';" in message.hint
    assert "SET default_transaction_isolation = 'read committed';" in message.hint
    assert "idle_in_transaction_session_timeout" not in message.hint  # It would end slow, healthy tasks.


def test_missing_privilege_warning_includes_grant_statement(worker_role: None) -> None:
    with connection.cursor() as cursor:
        cursor.execute("RESET ROLE")
        cursor.execute(f"REVOKE UPDATE ON django_pgqueue_job FROM {ROLE}")
        cursor.execute(f"SET LOCAL ROLE {ROLE}")
    (message,) = run_server_checks()
    assert get_warning_ids([message]) == ["W014"]
    assert f"GRANT UPDATE ON django_pgqueue_job TO {ROLE}" in message.msg


@pytest.mark.parametrize(
    ("settings", "message_id", "text"),
    [
        ({"fsync": "off"}, "W015", "(fsync is off)"),
        ({"synchronous_commit": "off"}, "W015", "(synchronous_commit is off)"),
        ({"autovacuum": "off"}, "W016", "(autovacuum is off)"),
        ({"statement_timeout": "500"}, "W017", "statement_timeout = 500 ms"),
        ({"transaction_timeout": "20"}, "W017", "transaction_timeout = 20 ms"),
    ],
)
def test_unsafe_server_setting_warns(
    worker_role: None, override_server_settings: Any, settings: dict[str, str], message_id: str, text: str
) -> None:
    override_server_settings(**settings)
    (message,) = run_server_checks()
    assert get_warning_ids([message]) == [message_id]
    assert text in message.msg


def test_long_server_timeouts_do_not_warn(worker_role: None, override_server_settings: Any) -> None:
    override_server_settings(statement_timeout="30000", idle_in_transaction_session_timeout="60000")
    assert run_server_checks() == []


def test_table_with_autovacuum_disabled_warns(worker_role: None) -> None:
    with connection.cursor() as cursor:
        cursor.execute("RESET ROLE")
        cursor.execute("ALTER TABLE django_pgqueue_job SET (autovacuum_enabled = off)")
        cursor.execute(f"SET LOCAL ROLE {ROLE}")
    (message,) = run_server_checks()
    assert get_warning_ids([message]) == ["W016"]
    assert "autovacuum_enabled of django_pgqueue_job is off" in message.msg


def test_read_only_server_warns(worker_role: None) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL transaction_read_only = on")
    (message,) = run_server_checks()
    assert get_warning_ids([message]) == ["W019"]


def test_superuser_role_warns(db: None) -> None:
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE ROLE {ROLE} SUPERUSER")
        cursor.execute(f"SET LOCAL ROLE {ROLE}")
        assert get_warning_ids(run_server_checks()) == ["W018"]
        cursor.execute("RESET ROLE")
