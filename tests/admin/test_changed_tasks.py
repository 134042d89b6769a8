"""The admin and the commands hide what was secret at enqueue, what is secret now, and what they cannot judge."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from django.test import Client

from django_pgqueue import chain, task
from django_pgqueue.admin import JobAdmin
from django_pgqueue.compat import Task
from django_pgqueue.models import Job, Schedule
from django_pgqueue.tasks import registry
from django_pgqueue.testing import run_jobs
from tests.admin.paths import JOBS
from tests.admin.search import search_jobs
from tests.support.commands import run_jobs_command

pytestmark = pytest.mark.django_db

REMOVED = f"{__name__}.removed"


@task
def sign_up(email: str, password: str | None) -> None: ...


@task
def renamed(email: str, phrase: str) -> None: ...


@task
def swapped(password: str, email: str) -> None: ...


@task
def shortened(email: str) -> None: ...


@task
def collecting(*values: str) -> None: ...


@task(sensitive_arguments=["phrase"])
def declared(email: str, phrase: str) -> None: ...


def get_shown(client: Client) -> set[str]:
    """Return which of the two values appear. Every page, command and search must agree."""
    job = Job.objects.earliest("pk")
    urls = (JOBS, f"{JOBS}{job.pk}/change/", f"{JOBS}{job.pk}/download/payload/")
    texts = [client.get(url).text for url in urls]
    texts += [run_jobs_command("list", "--payload", *more)[0] for more in ([], ["--json"])]
    assert not any("secret_positions" in text for text in texts)
    values = ("ada@example.com", "hunter2")
    shown = {value for value in values if search_jobs(client, value)}
    assert [{value for value in values if value in text} for text in texts] == [shown] * len(texts)
    return shown


@pytest.mark.parametrize("path", [renamed.module_path, collecting.module_path, REMOVED])
def test_password_stays_hidden_after_its_task_changes(superuser_client: Client, path: str) -> None:
    sign_up.enqueue("ada@example.com", "hunter2")
    Job.objects.update(task=path)
    assert get_shown(superuser_client) == {"ada@example.com"}


@pytest.mark.parametrize(
    "enqueue",
    [
        lambda *args: sign_up.enqueue_many([args]),
        lambda *args: sign_up.using(unique_key="one").enqueue_many([args]),
        lambda *args: chain(sign_up.s(*args)).enqueue(),
    ],
    ids=["many", "many with a key", "workflow"],
)
def test_every_way_to_enqueue_records_the_password(
    superuser_client: Client, enqueue: Callable[..., Any]
) -> None:
    enqueue("ada@example.com", "hunter2")
    Job.objects.update(task=renamed.module_path)
    assert get_shown(superuser_client) == {"ada@example.com"}


def test_old_and_new_position_of_a_password_are_hidden(superuser_client: Client) -> None:
    sign_up.enqueue("ada@example.com", "hunter2")
    Job.objects.update(task=swapped.module_path)
    assert get_shown(superuser_client) == set()


@pytest.mark.parametrize(
    ("path", "args", "kwargs", "is_email_shown"),
    [
        (declared.module_path, ["ada@example.com", "hunter2"], {}, True),
        (declared.module_path, [], {"email": "ada@example.com", "phrase": "hunter2"}, True),
        (declared.module_path, [], {"email": "ada@example.com", "former_name": "hunter2"}, True),
        (declared.module_path, ["hunter2"], {"email": "ada@example.com"}, True),
        (shortened.module_path, ["ada@example.com", "hunter2"], {}, False),
        (REMOVED, ["hunter2"], {"email": "ada@example.com"}, False),
        (REMOVED, [], {"email": "ada@example.com", "phrase": "hunter2"}, False),
        ("other:send", [], {"email": "ada@example.com", "phrase": "hunter2"}, False),
    ],
)
def test_job_without_a_record_is_judged_by_the_current_task(
    superuser_client: Client, path: str, args: list[str], kwargs: dict[str, str], is_email_shown: bool
) -> None:
    Job.objects.create(task=path, payload={"args": args, "kwargs": kwargs})
    assert get_shown(superuser_client) == ({"ada@example.com"} if is_email_shown else set())


def test_keywords_are_hidden_if_the_tasks_module_fails_to_import(
    superuser_client: Client, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "worker_only.py").write_text("import library_that_only_workers_have")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(registry, "_IMPORT_RESULTS", {})
    settings.TASKS = {"default": {**settings.TASKS["default"], "OPTIONS": {"TASK_MODULES": ["worker_only"]}}}
    Job.objects.create(task="worker_only.send", payload={"args": [], "kwargs": {"phrase": "hunter2"}})
    assert get_shown(superuser_client) == set()


def test_other_keywords_of_a_removed_sensitive_task_are_shown(superuser_client: Client) -> None:
    declared.enqueue(email="ada@example.com", phrase="hunter2")
    Job.objects.update(task=REMOVED)
    assert get_shown(superuser_client) == {"ada@example.com"}


@pytest.mark.parametrize("harmless", [renamed, collecting])
def test_task_without_secrets_stores_and_hides_nothing(superuser_client: Client, harmless: Task) -> None:
    harmless.enqueue("ada@example.com", "hunter2")
    assert Job.objects.get().payload == {"args": ["ada@example.com", "hunter2"], "kwargs": {}}
    assert get_shown(superuser_client) == {"ada@example.com", "hunter2"}


def test_recorded_password_reaches_the_task_and_a_custom_redact(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = sign_up.enqueue("ada@example.com", "hunter2")
    run_jobs()
    result.refresh()
    assert (result.status, result.args) == ("SUCCESSFUL", ["ada@example.com", "hunter2"])
    monkeypatch.setattr(JobAdmin, "redact", lambda self, value: value)
    assert "hunter2" in superuser_client.get(JOBS).text


def test_missing_password_is_not_shown_as_a_secret(superuser_client: Client) -> None:
    result = sign_up.enqueue("ada@example.com", None)
    Job.objects.update(task=REMOVED)
    download = superuser_client.get(f"{JOBS}{result.id}/download/payload/")
    assert json.loads(download.content)["args"] == ["ada@example.com", None]


@pytest.mark.parametrize("path", [REMOVED, shortened.module_path, declared.module_path])
def test_schedule_does_not_reveal_a_password_after_its_task_changes(
    superuser_client: Client, path: str
) -> None:
    arguments = {"args": ["ada@example.com", "hunter2"], "kwargs": {}}
    schedule = Schedule.objects.create(name="s", task=path, rule="0 3 * * *", arguments=arguments)
    page = superuser_client.get(f"/admin/django_pgqueue/schedule/{schedule.pk}/change/")
    assert "Some arguments are redacted" in page.text and "hunter2" not in page.text
