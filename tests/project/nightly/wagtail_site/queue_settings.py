"""Wagtail's template settings, changed to use PostgreSQL and PgQueueBackend."""

import json
import os

from cms.settings.dev import *  # noqa: F403
from cms.settings.dev import INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, "django.contrib.postgres", "django_pgqueue"]
DATABASES = {"default": json.loads(os.environ["SITE_DATABASE"])}
TASKS = {"default": {"BACKEND": "django_pgqueue.backend.PgQueueBackend"}}
