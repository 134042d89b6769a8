"""Tests that concurrent test processes on one PostgreSQL server never share a database."""

import pytest
from django.db import connections

from testproject.settings import database
from tests.support.databases import get_test_database_names, reserve_process_number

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
