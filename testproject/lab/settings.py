"""Minimal settings for the lab's worker processes, which use the temporary database.

The user's project is not loaded there, so that no scenario can run its code or touch its tables.
"""

import json
import os
import threading
import time
from datetime import timedelta
from typing import Any

from django_pgqueue.retry import Backoff

if "FAKETIME" in os.environ:
    # In the `clocks` scenario, libfaketime makes every time.sleep() fail with EINVAL. Waiting on a lock still works.
    time.sleep = threading.Event().wait  # type: ignore[assignment]

# {"database": a DATABASES entry, "options": {"lease": seconds, "listen": bool, "fencing": str}}
LAB_CONFIG: dict[str, Any] = json.loads(os.environ.get("PGQUEUE_LAB", "{}"))
_OPTIONS: dict[str, Any] = LAB_CONFIG.get("options", {})

SECRET_KEY = "only for the lab's own processes"
USE_TZ = True
TIME_ZONE = "UTC"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {"default": LAB_CONFIG.get("database", {"ENGINE": "django.db.backends.dummy"})}
INSTALLED_APPS = ["django_pgqueue", "testproject.lab"]
TASKS = {
    "default": {
        "BACKEND": "django_pgqueue.backend.PgQueueBackend",
        "QUEUES": [],
        "OPTIONS": {
            "LEASE": timedelta(seconds=_OPTIONS.get("lease", 2)),
            "POLL_INTERVAL": timedelta(milliseconds=100),
            "BACKOFF": Backoff(base=timedelta(milliseconds=100), factor=2, cap=timedelta(seconds=1)),
            "FENCING": _OPTIONS.get("fencing", "token"),
            "LISTEN": _OPTIONS.get("listen", True),
        },
    }
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "formatters": {"line": {"format": "%(asctime)s %(levelname)s %(message)s"}},
    "handlers": {"stderr": {"class": "logging.StreamHandler", "formatter": "line"}},
    "loggers": {"django_pgqueue": {"handlers": ["stderr"], "level": "INFO"}},
}
