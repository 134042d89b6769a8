"""Tests for displaying job arguments and results in the admin."""

from collections.abc import Callable

import pytest
from django.test import Client

from django_pgqueue.models import Job
from tests.admin.paths import JOBS

MakeJob = Callable[..., Job]


def test_values_under_secret_names_are_hidden_on_page_and_download(
    superuser_client: Client, make_job: MakeJob
) -> None:
    secrets = {
        "password": "hunter2-marker",
        "API_KEY": "hunter2-marker",
        "nested": [{"access-token": {"a": "hunter2-marker"}}],
        "db_pass": "hunter2-marker",
    }
    job = make_job(
        "done",
        payload={"args": [], "kwargs": {**secrets, "author": "Ann", "passenger": "Bob"}},
        result=secrets,
    )
    for url in ("change/", "download/payload/", "download/result/"):
        text = superuser_client.get(f"{JOBS}{job.pk}/{url}").content.decode()
        assert "hunter2-marker" not in text
        assert "****" in text
    page = superuser_client.get(f"{JOBS}{job.pk}/change/").content.decode()
    assert "Ann" in page
    assert "Bob" in page
    assert "hunter2-marker" not in superuser_client.get(JOBS).content.decode()


def test_redact_method_can_be_overridden(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    from django.contrib import admin

    monkeypatch.setattr(type(admin.site._registry[Job]), "redact", lambda self, value: "nothing to see")
    job = make_job(payload={"args": ["iban-marker"], "kwargs": {}})
    page = superuser_client.get(f"{JOBS}{job.pk}/change/").content.decode()
    assert "iban-marker" not in page
    assert "nothing to see" in page
