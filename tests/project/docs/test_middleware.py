"""The examples and recipes in the middleware guide work, with the real django-tenants and Sentry SDK."""

import logging
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest
import sentry_sdk
from django.test import override_settings
from django.utils import translation
from sentry_sdk.integrations.logging import EventHandler

from django_pgqueue import Middleware, task
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.harness import ProcessHarness

from .blocks import ROOT

logger = logging.getLogger(__name__)
REQUEST_ID = ContextVar("request_id", default="-")


class RequestIdMiddleware(Middleware):
    def add_headers(self, task: Any, headers: dict[str, Any]) -> None:
        headers.setdefault("request_id", REQUEST_ID.get())

    @contextmanager
    def wrap_attempt(self, attempt: Any) -> Iterator[None]:
        token = REQUEST_ID.set(attempt.context.headers.get("request_id", "-"))
        try:
            yield
        finally:
            REQUEST_ID.reset(token)


class RequestIdFilter(logging.Filter):
    def filter(self, record: logging.LogRecord) -> bool:
        record.request_id = REQUEST_ID.get()
        return True


@task(max_attempts=1)
def log_and_fail() -> None:
    logger.warning("Working")
    raise ValueError


@task(max_attempts=1)
async def log_and_fail_async() -> None:
    log_and_fail.func()


def test_job_runs_in_the_language_of_its_request(open_page: Any, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "shop.audit")
    with open_page("docs/topics/middleware.md") as page:
        with translation.override("de"):
            page.run().confirm.enqueue()
        run_jobs()
    assert "confirm returned 'Ja'" in caplog.messages


def test_failure_is_reported_with_request_id_and_sentry_tags(
    open_page: Any, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, settings: Any
) -> None:
    events: list[Any] = []
    client = sentry_sdk.Client(
        "http://key@localhost/1",
        default_integrations=False,
        before_send=lambda event, hint: events.append(event),
    )
    monkeypatch.setattr(sentry_sdk.get_global_scope(), "client", client)
    monkeypatch.setattr(logging.getLogger("django_pgqueue"), "handlers", [EventHandler(logging.ERROR)])
    with open_page("docs/topics/middleware.md") as page, closing(client):
        page.run()
        monkeypatch.setattr(caplog.handler, "filters", [RequestIdFilter()])
        options = {"MIDDLEWARE": ["shop.tasks.SentryMiddleware", f"{__name__}.RequestIdMiddleware"]}
        with override_settings(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": options}}):
            results = []
            for request_id, kind in [("a", log_and_fail), ("b", log_and_fail_async)]:
                REQUEST_ID.set(request_id)
                results.append(kind.enqueue())
            run_jobs()
    records = [record for record in caplog.records if record.name.startswith((__name__, "django_pgqueue"))]
    assert [record.request_id for record in records] == ["a", "a", "b", "b"]
    assert [event["tags"] for event in events] == [
        {"task": result.task.module_path, "job_id": result.id} for result in results
    ]


TENANT_SETTINGS = """
from tests.integration.processes.settings import *

INSTALLED_APPS = SHARED_APPS = ["django_tenants", "customers", *INSTALLED_APPS]
TENANT_APPS = ["django.contrib.contenttypes"]
TENANT_MODEL = "customers.Customer"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
TASKS["default"]["OPTIONS"]["MIDDLEWARE"] = ["customers.middleware.TenantMiddleware"]
"""
TENANT_MODELS = """
from django_tenants.models import TenantMixin

class Customer(TenantMixin):
    pass
"""
TENANT_TASKS = """
from asgiref.sync import sync_to_async
from django.db import connection
from django_pgqueue import task

@task
def get_schema(job_id=None):
    with connection.cursor() as cursor:
        cursor.execute("SELECT current_schema()")
        return cursor.fetchone()[0]

@task
async def get_schema_async():
    await get_schema.aenqueue()
    return await sync_to_async(get_schema.func)()

@task(max_attempts=1, on_failure=get_schema)
def fail():
    raise ValueError

@task(transactional=True)
def start():
    get_schema_async.enqueue()
    fail.enqueue_many([()])
    return get_schema.func()
"""


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["threads", pytest.param("processes", marks=pytest.mark.nightly)])
def test_follow_up_jobs_and_callbacks_run_in_their_tenants_schema(
    harness: ProcessHarness, tmp_path: Path, request: pytest.FixtureRequest, pool: str
) -> None:
    guide = (ROOT / "docs/topics/middleware.md").read_text()
    (recipe,) = re.findall(r"```python\n([^`]*class TenantMiddleware[^`]*)```", guide)
    modules = {
        "__init__": "",
        "settings": TENANT_SETTINGS,
        "models": TENANT_MODELS,
        "tasks": TENANT_TASKS,
        "middleware": recipe,
    }
    (tmp_path / "customers").mkdir()
    for name, source in modules.items():
        (tmp_path / "customers" / f"{name}.py").write_text(source)
    harness.sql(
        "CREATE SCHEMA north; CREATE SCHEMA south;"
        "CREATE TABLE customers_customer (id, schema_name) AS VALUES (1, 'north'), (2, 'south')"
    )
    request.addfinalizer(lambda: harness.sql("DROP SCHEMA north, south; DROP TABLE customers_customer"))
    for headers in ('{"schema": "north"}', '{"schema": "south"}', None):
        harness.enqueue("customers.tasks.start", headers=headers)
    worker = harness.worker(
        "--pool",
        pool,
        "--concurrency",
        "2",
        "--batch",
        wait=False,
        env={"DJANGO_SETTINGS_MODULE": "customers.settings", "PYTHONPATH": str(tmp_path)},
    )
    assert worker.wait() == 0, worker.output
    schemas = [
        ((job.headers or {}).get("schema", "public"), job.result) for job in Job.objects.filter(state="done")
    ]
    assert sorted(schemas) == [(name, name) for name in ("north", "public", "south") for _ in range(4)], (
        worker.output
    )
