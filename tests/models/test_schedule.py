"""Tests for validating a `Schedule` outside the queue's admin."""

import pytest
from django.core.exceptions import ValidationError
from django.forms import modelform_factory

from django_pgqueue.models import Schedule

pytestmark = pytest.mark.django_db


def test_full_clean_reports_invalid_rule_and_time_zone_beside_other_errors() -> None:
    with pytest.raises(ValidationError) as error:
        Schedule(name="report", rule="0 25 * * *", time_zone="Mars").full_clean()
    assert error.value.message_dict == {
        "task": ["This field cannot be blank."],
        "rule": ["'0 25 * * *': the hour must be 0 to 23."],
        "time_zone": ["'Mars' is not a known time zone. Use a name such as 'Europe/Berlin'."],
    }


@pytest.mark.parametrize(
    ("data", "invalid_fields"),
    [
        ({"rule": "0 25 * * *"}, ["rule"]),
        ({"rule": "100%s"}, ["rule"]),
        ({"time_zone": "Europe"}, ["time_zone"]),
        ({"rule": "every 90 minutes", "time_zone": ""}, []),
        ({"rule": "0 22-23,0-2 * * SAT,SUN", "time_zone": "Europe/Berlin"}, []),
        ({"name": "other"}, []),
    ],
)
def test_model_form_validates_only_its_own_fields(data: dict[str, str], invalid_fields: list[str]) -> None:
    saved_without_validation = Schedule.objects.create(name="report", rule="never", time_zone="Mars")
    form = modelform_factory(Schedule, fields=list(data))(data, instance=saved_without_validation)
    assert list(form.errors.get_json_data()) == invalid_fields
