"""The Celery application of both workers. Its configuration matches the one that Celery's tests publish with."""

import json
import os
from importlib import import_module
from pathlib import Path

from celery import Celery

app = Celery("celery.tests")
app.conf.update(
    broker_url=os.environ["TEST_BROKER"],
    result_backend=os.environ["TEST_BACKEND"],
    result_extended=True,
    timezone="UTC",
    task_create_missing_queues=False,
    **json.loads(Path("integration-tests-config.json").read_text()),
)
app.register_task(import_module("t.integration.tasks").ClassBasedAutoRetryTask)
