"""No state passes from one transactional test to the next through the connection that they share."""

from collections.abc import Iterator

import pytest
from django.db import connection
from django.db.backends.postgresql.base import DatabaseWrapper

from tests.support.kept_connection import KeptConnection

pytestmark = [pytest.mark.compat, pytest.mark.django_db]

SESSION = """
    SELECT current_setting('TimeZone'), current_setting('search_path'), current_setting('transaction_isolation'),
           current_setting('transaction_read_only'), to_regclass('scrap'), array(SELECT pg_listening_channels()),
           array(SELECT name FROM pg_cursors), array(SELECT name FROM pg_prepared_statements),
           array(SELECT objid FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())
"""


@pytest.fixture
def wrapper() -> Iterator[DatabaseWrapper]:
    """Yield a connection whose time zone is set by Django, because it is not the server's."""
    wrapper = connection.copy()
    wrapper.settings_dict["TIME_ZONE"] = "Asia/Tokyo"
    yield wrapper
    wrapper.close()


def describe(wrapper: DatabaseWrapper) -> object:
    with wrapper.cursor() as cursor:
        return cursor.execute(SESSION).fetchone()


def test_server_state_is_cleared_without_reconnecting(wrapper: DatabaseWrapper) -> None:
    kept = KeptConnection()
    kept.prepare(wrapper)
    raw, new_session = wrapper.connection, describe(wrapper)
    raw.execute(
        "SET TIME ZONE 'Europe/Oslo'; SET search_path = pg_catalog; CREATE TEMPORARY TABLE scrap (); LISTEN scrap;"
        "DECLARE scrap CURSOR WITH HOLD FOR SELECT 1; SELECT pg_advisory_lock(1); PREPARE scrap AS SELECT 1"
    )
    assert describe(wrapper) != new_session

    kept.reset(wrapper)
    kept.prepare(wrapper)

    assert wrapper.connection is raw
    assert describe(wrapper) == new_session
