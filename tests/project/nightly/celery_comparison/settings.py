"""Django settings for both sides of the Celery comparison."""

import json
import os

SECRET_KEY = "comparison"
TIME_ZONE = "UTC"
INSTALLED_APPS = ["django_pgqueue"]
DATABASES = {"default": json.loads(os.environ["COMPARISON_DATABASE"])}
TASKS = {"default": {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": []}}

CELERY_BROKER_URL = CELERY_RESULT_BACKEND = os.environ["COMPARISON_REDIS_URL"]
CELERY_TASK_DEFAULT_QUEUE = "default"
CELERY_TASK_ROUTES = {"reports.*": {"queue": "reports"}}
