"""Descriptions of schedule rules are in English, whichever language is active."""

import pytest
from django.utils import translation

from django_pgqueue import operations
from django_pgqueue.models import Schedule


@pytest.mark.parametrize(
    ("rule", "description"),
    [
        ("every day", "every day"),
        ("every 90 minutes", "every 90 minutes"),
        ("every 120 seconds", "every 2 minutes"),
        ("0 3 * * *", "at 03:00 every day (UTC)"),
        ("5 * * * *", "at minute 5 of every hour (UTC)"),
    ],
)
def test_rule_is_described_in_english(rule: str, description: str, db: None) -> None:
    Schedule.objects.create(name="report", task="t", rule=rule, time_zone="UTC")
    with translation.override("de"):
        (status,) = operations.schedule_status(["report"])
    assert status.description == description
