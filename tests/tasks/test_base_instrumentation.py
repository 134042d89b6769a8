"""Libraries that patch Django's `Task` class also observe the calls of a `PgTask`."""

import subprocess
import sys
from unittest import mock

import pytest
from asgiref.sync import async_to_sync

from django_pgqueue import task
from django_pgqueue.compat import Task
from django_pgqueue.models import Job
from testproject import MANAGE
from tests.support.harness import ProcessHarness

pytestmark = pytest.mark.compat

PRINT_SENTRY_SPANS = """
import sentry_sdk
from django.tasks.base import Task
from dataclasses import fields
from tests.worker.batches import succeed

class Transport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        for item in envelope.items:
            for span in item.payload.json["items"] if item.type == "span" else []:
                if span["attributes"].get("sentry.op", {}).get("value") == "queue.publish":
                    print(span["name"])

sentry_sdk.init(dsn="http://key@localhost/1", transport=Transport, traces_sample_rate=1)
plain_task = Task(**{field.name: getattr(succeed, field.name) for field in fields(Task)})
with sentry_sdk.start_span(name="request"):
    plain_task.enqueue()
    succeed.enqueue()
sentry_sdk.flush()
"""


@task
def add(left: int, right: int) -> int:
    return left + right


@pytest.mark.django_db
@pytest.mark.parametrize("method", ["enqueue", "aenqueue"])
def test_enqueue_calls_the_method_of_djangos_task(method: str) -> None:
    enqueue = add.enqueue if method == "enqueue" else async_to_sync(add.aenqueue)
    with mock.patch.object(Task, method, autospec=True, side_effect=getattr(Task, method)) as patched:
        result = enqueue(1, right=2)
    patched.assert_called_once_with(add, 1, right=2)
    assert result.id == str(Job.objects.get().pk)


@pytest.mark.slow
def test_sentry_records_the_same_span_as_for_a_plain_task(harness: ProcessHarness) -> None:
    output = subprocess.check_output(
        [sys.executable, MANAGE, "shell", "--settings=testproject.settings", "-v0", "-c", PRINT_SENTRY_SPANS],
        env=harness.environment,
        text=True,
        timeout=100,
    )
    assert output.split() == ["tests.worker.batches.succeed"] * 2
