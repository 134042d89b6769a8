"""A project that the last release and the present code both know how to run."""

import json
import os
from importlib.util import find_spec

import django

SECRET_KEY = "only-for-this-test"
USE_TZ = True
TIME_ZONE = "UTC"
DATABASES = {"default": json.loads(os.environ["SITE_DATABASE"])}
INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    *(["django_tasks"] if find_spec("django_tasks") and django.VERSION < (6, 0) else []),
    "django_pgqueue",
]
TASKS = {
    "default": {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "OPTIONS": {"TASK_MODULES": ["parcels"]}},
}
