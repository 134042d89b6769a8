"""Django settings for the benchmarked workers. `Project` sets the environment variables."""

import os

from psycopg.conninfo import conninfo_to_dict

from .libraries import ALL_LIBRARIES

_library = ALL_LIBRARIES[os.environ["BENCHMARK_LIBRARY"]]
_params = conninfo_to_dict(os.environ["PGQUEUE_DATABASE_URL"])

IS_TUNED = "BENCHMARK_TUNED" in os.environ

SECRET_KEY = "only-for-benchmarks"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = [*_library.apps, "benchmarks"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _params.pop("dbname"),
        **{key.upper(): _params.pop(key) for key in ("host", "port", "user", "password") if key in _params},
        "OPTIONS": _params,
        "CONN_MAX_AGE": None if IS_TUNED else 0,
    }
}
if _library.backend:
    TASKS = {"default": {"BACKEND": _library.backend, "QUEUES": []}}

if _smtp_port := int(os.environ.get("BENCHMARK_SMTP_PORT", "0")):
    _use_tls = "BENCHMARK_SMTP_PLAIN" not in os.environ
    MAILERS = {
        "default": {"BACKEND": "django_pgqueue.mail.EmailBackend", "OPTIONS": {"using": "smtp"}},
        "smtp": {"OPTIONS": {"host": "127.0.0.1", "port": _smtp_port, "use_tls": _use_tls}},
    }

CELERY_APP = "benchmarks.adapters.celery"
PROCRASTINATE_AUTODISCOVER_MODULE_NAME = "adapters.procrastinate"

IS_LARGE = "BENCHMARK_LARGE" in os.environ
if IS_LARGE:
    INSTALLED_APPS += [
        *(f"wagtail.{app}" for app in ("admin", "documents", "images", "search", "snippets", "users")),
        "wagtail",
        "taggit",
        *(f"django.contrib.{app}" for app in ("auth", "contenttypes", "postgres", "staticfiles")),
    ]
    ROOT_URLCONF = "wagtail.admin.urls"
    STATIC_URL = "/static/"
    WAGTAILADMIN_BASE_URL = "http://localhost"
