"""Django settings for the run of Celery's tests on the transport."""

import json
import os

SECRET_KEY = "celery-suite"
TIME_ZONE = "UTC"
INSTALLED_APPS = ["django_pgqueue", "django_pgqueue.contrib.celery"]
DATABASES = {"default": json.loads(os.environ["SUITE_DATABASE"])}
TASKS = {"default": {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": []}}
CELERY_APP = f"{__package__}.app"
