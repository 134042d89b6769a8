"""Tests that concurrent test processes on one PostgreSQL server never share a database."""

import pytest
from django.db import connections

from testproject.settings import database
from tests.support.databases import get_test_database_names, reserve_process_number

pytestmark = pytest.mark.essential

BASE_NAME = str(database()["NAME"])
CONFIGURED_NAMES = {"default": BASE_NAME, "other": f"{BASE_NAME}_other"}


@pytest.mark.django_db(databases=["default", "other"])
def test_concurrent_test_processes_use_separate_databases() -> None:
    used = {connections[alias].settings_dict["NAME"] for alias in CONFIGURED_NAMES}
    with reserve_process_number() as second, reserve_process_number() as third:
        theirs = [
            set(get_test_database_names(CONFIGURED_NAMES, number).values()) for number in (second, third)
        ]
    assert len(used.union(*theirs)) == 6


@pytest.mark.django_db(databases=["default", "other"])
def test_database_names_derive_from_process_number() -> None:
    used = {alias: connections[alias].settings_dict["NAME"] for alias in CONFIGURED_NAMES}
    with reserve_process_number() as next_one:
        assert used in [get_test_database_names(CONFIGURED_NAMES, number) for number in range(next_one + 20)]


@pytest.mark.parametrize("number", [0, 1, 12])
def test_second_database_name_derives_from_default_name(number: int) -> None:
    names = get_test_database_names(CONFIGURED_NAMES, number)
    assert names["other"] == f"{names['default']}_other"
