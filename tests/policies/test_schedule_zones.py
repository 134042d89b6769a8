"""Tests for a next run that was saved without its time zone, or under other rules for that zone."""

from datetime import UTC, datetime, timedelta
from importlib import import_module
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from django.db import connection

from django_pgqueue.models import Schedule
from tests.policies.test_schedules import occurrences, shift_database_clock
from tests.support.schedules import create_schedule, now, run_scheduler

pytestmark = pytest.mark.django_db(transaction=True)

HOUR = timedelta(hours=1)


def record_zones() -> None:
    migration = import_module("django_pgqueue.migrations.0016_record_schedule_zones")
    with connection.schema_editor() as editor:
        for operation in migration.Migration.operations:
            operation.database_forwards("django_pgqueue", editor, None, None)


def run_scheduler_at(*moments: datetime) -> None:
    for moment in moments:
        with shift_database_clock(moment - now()):
            run_scheduler()


def test_migration_prefers_the_schedules_own_zone_and_keeps_a_recorded_one() -> None:
    create_schedule(name="own", time_zone="Asia/Tokyo", next_run_at=now())
    create_schedule(name="recorded", next_run_zone="Asia/Tokyo", next_run_at=now())
    record_zones()
    assert {each.next_run_zone for each in Schedule.objects.all()} == {"Asia/Tokyo"}


def test_migrated_rule_with_several_times_keeps_its_run_after_a_move_east(settings: Any) -> None:
    saved = datetime(2026, 2, 1, 9, tzinfo=ZoneInfo(settings.TIME_ZONE))
    create_schedule(rule="0 9,17 * * *", next_run_at=saved)
    record_zones()
    settings.TIME_ZONE = "Europe/Berlin"
    run_scheduler_at(saved)
    assert occurrences() == [saved.replace(tzinfo=ZoneInfo("Europe/Berlin"))]


@pytest.mark.parametrize("shift", [-HOUR, HOUR], ids=["earlier", "later"])
def test_daily_run_happens_once_after_its_zone_gets_another_offset(shift: timedelta) -> None:
    moved = datetime(2026, 2, 1, 3, tzinfo=UTC)
    saved = moved - shift
    create_schedule(
        rule="0 3 * * *",
        time_zone="UTC",
        next_run_zone="UTC",
        next_run_at=saved,
        last_run_at=saved - 24 * HOUR,
    )
    run_scheduler_at(saved, moved + 2 * HOUR)
    assert occurrences() == [moved]
