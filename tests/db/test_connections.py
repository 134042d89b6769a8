"""Tests for inspecting and replacing a thread's connection."""

from unittest.mock import Mock

import pytest
from django.db import connection, transaction

from django_pgqueue.db.connections import (
    discard_connection,
    in_application_transaction,
    in_test_transaction,
    use_temporary_connection,
)

pytestmark = [pytest.mark.compat, pytest.mark.django_db]


def test_replacement_connection_keeps_the_execute_wrappers() -> None:
    wrapper = Mock(side_effect=lambda execute, *args: execute(*args))
    with use_temporary_connection("default") as old, old.execute_wrapper(wrapper):
        discard_connection("default")
        try:
            connection.cursor().execute("SELECT 42")
        finally:
            connection.close()
    assert "SELECT 42" in [call.args[1] for call in wrapper.call_args_list]


def test_transaction_of_a_test_case_is_not_the_applications() -> None:
    assert in_test_transaction(connection)
    assert not in_application_transaction(connection)
    with transaction.atomic():
        assert in_application_transaction(connection)
