"""Tests that the hidden `initial-*` inputs, which the client controls, cannot bypass a form's validation."""

from collections.abc import Callable

import pytest
from django.test import Client

from django_pgqueue.models import Job, Schedule
from tests.admin.helpers import Staff, get_form_errors
from tests.admin.paths import QUEUES, SCHEDULES, get_schedule_url
from tests.admin.schedules import build_form_data, clean, create_schedule, unlock

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("discover_test_tasks")]


def forge_unchanged(**fields: str) -> dict[str, str]:
    return fields | {f"initial-{name}": value for name, value in fields.items()}


@pytest.mark.slow
@pytest.mark.compat
@pytest.mark.parametrize("button", ["_save", "_saveasnew"])
@pytest.mark.parametrize(
    ("task_path", "message"),
    [(unlock.module_path, "cannot be scheduled here"), ("os.abort", "has not discovered such a task")],
)
def test_new_schedule_is_validated_despite_forged_initials(
    make_staff_client: Staff, button: str, task_path: str, message: str
) -> None:
    client = make_staff_client("add_schedule")
    data = build_form_data(client, f"{SCHEDULES}add/", name="forged", rule="* * * * *")
    data |= forge_unchanged(task=task_path, arguments='{"args": ["main", "x"]}', queue="")
    url = f"{SCHEDULES}add/" if button == "_save" else get_schedule_url(create_schedule())
    assert message in get_form_errors(client.post(url, data | {button: "1"}))["__all__"][0]
    assert not Schedule.objects.filter(name="forged").exists()


def test_new_arguments_are_validated_against_the_stored_task(superuser_client: Client) -> None:
    url = get_schedule_url(create_schedule(task=unlock.module_path))
    data = build_form_data(superuser_client, url, arguments='{"args": ["main", "x"]}')
    response = superuser_client.post(url, data | forge_unchanged(task=clean.module_path))
    assert "cannot be scheduled here" in get_form_errors(response)["__all__"][0]
    assert Schedule.objects.get().arguments == {"args": [], "kwargs": {}}


def test_new_task_is_validated_against_the_stored_arguments(superuser_client: Client) -> None:
    url = get_schedule_url(create_schedule(task="gone.tasks.clean", arguments={"kwargs": {"hours": 7}}))
    data = build_form_data(superuser_client, url, task=clean.module_path)
    response = superuser_client.post(url, data | forge_unchanged(arguments="{}"))
    assert "unexpected keyword argument 'hours'" in get_form_errors(response)["__all__"][0]


def test_values_forged_as_unchanged_are_not_saved(superuser_client: Client) -> None:
    url = get_schedule_url(create_schedule(task="gone.tasks.clean"))
    data = build_form_data(superuser_client, url, enabled=None)
    assert superuser_client.post(url, data | forge_unchanged(task=unlock.module_path)).status_code == 302
    assert Schedule.objects.values_list("task", "enabled").get() == ("gone.tasks.clean", False)


def test_resume_time_without_pause_is_refused_despite_forged_initials(
    superuser_client: Client, make_job: Callable[..., Job]
) -> None:
    make_job(queue="emails")
    data = {"resume_at_0": "2100-01-31", "resume_at_1": "08:00:00", "initial-is_paused": "True"}
    assert [*get_form_errors(superuser_client.post(f"{QUEUES}emails/change/", data))] == ["resume_at"]
