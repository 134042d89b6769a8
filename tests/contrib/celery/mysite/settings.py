"""The project's settings. SITE_SETTINGS holds Python code that changes them for one process."""

import os

from psycopg.conninfo import conninfo_to_dict


def configure_database(url):
    params = conninfo_to_dict(url)
    return {"ENGINE": "django.db.backends.postgresql", "NAME": params.pop("dbname"), "OPTIONS": params}


SECRET_KEY = "not secret"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "mysite.urls"
STATIC_URL = "static/"
TIME_ZONE = "UTC"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {"default": configure_database(os.environ["SITE_DATABASE_URL"])}
# A second alias for the same database, whose connection is outside the queue's transactions.
DATABASES["other"] = configure_database(os.environ["SITE_DATABASE_URL"])
INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django_celery_results",
    "django_pgqueue",
    "django_pgqueue.contrib.celery",
    "mysite",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
TASKS = {
    "default": {
        "BACKEND": "django_pgqueue.backend.PgQueueBackend",
        "QUEUES": [],
        "OPTIONS": {"STORE_LOGS": True},
    }
}

CELERY_BROKER_TRANSPORT = "django_pgqueue.contrib.celery:Transport"
CELERY_RESULT_BACKEND = "django-db"
CELERY_WORKER_CONCURRENCY = 2

exec(os.environ.get("SITE_SETTINGS", ""))
