"""Settings for the tests on Windows. The test project's settings need POSIX to start their PostgreSQL server."""

from tests.contrib.celery.mysite.settings import *  # noqa: F403
from tests.contrib.celery.mysite.settings import INSTALLED_APPS, TASKS

INSTALLED_APPS = [app for app in INSTALLED_APPS if app not in ("mysite", "django_celery_results")]
INSTALLED_APPS.append("tests.windows")
ROOT_URLCONF = "tests.windows.urls"
TASKS["immediate"] = {"BACKEND": "django_pgqueue.testing.ImmediateBackend"}
CELERY_RESULT_BACKEND = CELERY_WORKER_CONCURRENCY = None
