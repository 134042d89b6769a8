"""Tasks, schedules and form data for the tests of the admin's schedule pages."""

from html import unescape
from typing import Any

from django.test import Client

from django_pgqueue import task
from django_pgqueue.models import Schedule
from tests.admin.helpers import get_form_data


@task
def clean(days: int = 30, password: str = "") -> None: ...


@task(sensitive_arguments=["phrase"])
def unlock(vault: str, phrase: str) -> None: ...


def create_schedule(name: str = "nightly", **columns: Any) -> Schedule:
    data = {"name": name, "task": clean.module_path, "rule": "0 3 * * *", "time_zone": "Europe/Berlin"}
    return Schedule.objects.create(**{**data, **columns})


def build_form_data(client: Client, url: str, **changes: str | None) -> dict[str, str]:
    """Return the form's POST data with `changes` applied. A value of None clears a checkbox."""
    response = client.get(url)
    form = response.context["adminform"].form
    chosen = {name: str(form[name].value()) for name in ("catch_up", "overlap") if name in form.fields}
    if "arguments" in form.fields:
        chosen["arguments"] = form["arguments"].value()
    data = {name: unescape(value) for name, value in get_form_data(response).items()} | chosen | changes
    return {name: value for name, value in data.items() if value is not None}
