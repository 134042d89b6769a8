"""Settings of the workers under test: the test project's DATABASES and TASKS, without the shop app.

PROCESS_SETTINGS is a JSON object of overrides. Its keys are `database` (each DATABASES entry), `other` (only
that entry), `options` (the database OPTIONS), `tasks` (the TASKS OPTIONS, with durations in seconds), `isolation`
(the name of a psycopg IsolationLevel) and `time_limits` (constants of `worker.time_limits`).
"""

import json
import os
from datetime import timedelta

from django_pgqueue import Backoff
from django_pgqueue.worker import time_limits
from testproject.settings import *  # noqa: F403
from testproject.settings import DATABASES, TASKS

OVERRIDES = json.loads(os.environ.get("PROCESS_SETTINGS", "{}"))

# The worker's other modules are imported after the settings.
for _name, _seconds in OVERRIDES.get("time_limits", {}).items():
    assert hasattr(time_limits, _name), _name
    setattr(time_limits, _name, _seconds)

INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django_pgqueue",
    "tests.integration.processes.app.ProcessesConfig",
]
DEBUG = False  # or Django logs every task to the console
ROOT_URLCONF = None
MIDDLEWARE = []
TEMPLATES = []

for _config in DATABASES.values():
    _config.update(OVERRIDES.get("database", {}))
    _config.setdefault("OPTIONS", {}).update(OVERRIDES.get("options", {}))
    if "isolation" in OVERRIDES:
        from psycopg import IsolationLevel

        _config["OPTIONS"]["isolation_level"] = IsolationLevel[OVERRIDES["isolation"]]
DATABASES["other"].update(OVERRIDES.get("other", {}))

TASKS["default"]["QUEUES"] = []
# Tests wait for retries in real time, and the default delays reach minutes.
TASKS["default"]["OPTIONS"]["BACKOFF"] = Backoff(base=timedelta(seconds=2), factor=2)
TASKS["default"]["OPTIONS"]["TIMEOUT_GRACE"] = timedelta(seconds=0.2)
TASKS["default"]["OPTIONS"].update(
    {
        name: timedelta(seconds=value) if type(value) in (int, float) and name != "MAX_ATTEMPTS" else value
        for name, value in OVERRIDES.get("tasks", {}).items()
    }
)
