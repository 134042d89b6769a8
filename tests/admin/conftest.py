"""Fixtures for the admin tests: job factories and logged-in clients."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.contrib.auth.models import Permission, User
from django.db import connections
from django.test import Client
from django.utils import timezone

from django_pgqueue.compat import is_task
from django_pgqueue.models import Job
from tests.admin.paths import JOBS
from tests.support.known_tasks import define_task


@pytest.fixture(autouse=True)
def extend_action_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an action on thousands of jobs finish on a busy machine. Tests of the limit set their own."""
    monkeypatch.setattr("django_pgqueue.admin.jobs.actions.REQUEST_TIME_LIMIT", timedelta(minutes=5))


@pytest.fixture
def discover_test_tasks(settings: Any, request: pytest.FixtureRequest) -> None:
    """Let the admin's forms find the tasks that the test's module defines or imports."""
    backend = settings.TASKS["default"]
    modules = {value.func.__module__ for value in vars(request.module).values() if is_task(value)}
    options = {**backend["OPTIONS"], "TASK_MODULES": sorted(modules)}
    settings.TASKS = {"default": {**backend, "OPTIONS": options}}


@pytest.fixture
def make_job(db: None, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Job]:
    """Return a function that makes a job in `state`, with the columns that this state needs."""
    define_task(monkeypatch)

    def make(state: str = "ready", **fields: Any) -> Job:
        now = timezone.now()
        defaults: dict[str, Any] = {"task": "shop.tasks.send_receipt", "state": state}
        if state == "running":
            defaults |= {
                "lease_until": now + timedelta(minutes=5),
                "last_attempted_at": now,
                "started_at": now,
                "generation": 1,
                "attempts": 1,
                "worker_ids": ["box-1:1:a"],
            }
        elif state == "scheduled":
            defaults |= {"run_after": now + timedelta(hours=1)}
        elif state != "ready":
            defaults |= {"finished_at": now}
        job = Job.objects.create(**{**defaults, **fields})
        job.refresh_from_db()
        return job

    return make


@pytest.fixture
def make_staff_client(db: None) -> Callable[..., Client]:
    """Return a function that logs in a member of staff with the named permissions of this app."""

    def log_in(*codenames: str) -> Client:
        user = User.objects.create_user(f"staff-{User.objects.count()}", is_staff=True)
        permissions = Permission.objects.filter(
            content_type__app_label="django_pgqueue", codename__in=codenames
        )
        assert permissions.count() == len(codenames)
        user.user_permissions.set(permissions)
        client = Client()
        client.force_login(user)
        return client

    return log_in


@pytest.fixture
def superuser_client(db: None) -> Client:
    """Return a client logged in as a superuser. The user has no password, because hashing is slow."""
    client = Client()
    client.force_login(User.objects.create(username="boss", is_staff=True, is_superuser=True))
    return client


@pytest.fixture
def run_action() -> Callable[..., list[str]]:
    """Return a function that runs an action of the list of jobs and returns the messages shown."""

    def run(
        client: Client, action: str, *jobs: Job, across: bool = False, query: str = "", **more: str
    ) -> list[str]:
        data = {
            "action": action,
            "index": "0",
            "select_across": "1" if across else "0",
            "_selected_action": [str(job.pk) for job in jobs],
            **more,
        }
        response = client.post(f"{JOBS}{query}", data, follow=True)
        assert response.status_code == 200
        return [str(message) for message in response.context["messages"]]

    return run


@pytest.fixture
def insert_jobs(db: None) -> Callable[..., None]:
    """Return a function that inserts `count` jobs in `state` with one statement."""

    def insert(count: int, state: str = "failed", using: str = "default") -> None:
        with connections[using].cursor() as cursor:
            cursor.execute(
                "INSERT INTO django_pgqueue_job"
                " (task, queue, state, payload, finished_at, generation, attempts, worker_ids)"
                " SELECT 'shop.tasks.t' || mod(i, 5), 'queue-' || mod(i, 3), %s, '{\"args\": [1], \"kwargs\": {}}',"
                " statement_timestamp(), 1, 1, ARRAY['box:1:a'] FROM generate_series(1, %s) AS i",
                [state, count],
            )

    return insert
