"""A message can wait through an upgrade, so its stored format must stay readable. See `tests/test_stored_format.py`."""

import json
from unittest.mock import ANY

import pytest
from psycopg.types.json import Jsonb

from .harness import Site

pytestmark = pytest.mark.slow

CALLBACK = {
    "task": "celery:pgqueue.report_end",
    "queue": "celery",
    "backend": "default",
    "priority": 100,
    "max_attempts": 5,
    "payload": {"args": [""], "kwargs": {}},
    "on_cancel": True,
}


def build_payload(message: object) -> dict:
    return {
        "args": [],
        "kwargs": {"a": 1, "b": 2, "celery_message": message},
        "sensitive": ["celery_message"],
        "on_failure": CALLBACK,
    }


def test_payload_keeps_its_format(site: Site) -> None:
    (job,) = site.wait_for_jobs(site.run("add.delay(1, 2).id"))
    assert job.payload == build_payload(ANY) | {"secret_positions": []}


def test_headers_keep_their_format(site: Site, key: str) -> None:
    site.run(
        "add.apply_async((1, 2), task_id=key, retries=1, time_limit=60, soft_time_limit=50, argsrepr='').id",
        key=key,
    )
    (job,) = site.wait_for_jobs(key)
    assert job.headers == {
        "external_id": key,
        "external_attempt": 2,
        "time_limits": [60, 50],
        "hidden_by": ["argsrepr"],
    }


@pytest.mark.parametrize(
    "body", [{"body": "[[3, 4], {}, {}]"}, {"body": "W1szLCA0XSwge30sIHt9XQ==", "body-encoding": "base64"}]
)
def test_stored_message_runs(site: Site, key: str, body: dict) -> None:
    message = {
        **body,
        "content-type": "application/json",
        "content-encoding": "utf-8",
        "headers": {"lang": "py", "task": "mysite.tasks.add", "id": key},
        "properties": {"correlation_id": key, "delivery_info": {"exchange": "", "routing_key": "celery"}},
    }
    site.sql(
        "INSERT INTO django_pgqueue_job (task, queue, payload, headers)"
        " VALUES ('celery:mysite.tasks.add', 'celery', %s, %s)",
        Jsonb(build_payload(json.dumps(message))),
        Jsonb({"external_id": key}),
    )
    assert site.wait_for_result(key) == ("SUCCESS", 7)
