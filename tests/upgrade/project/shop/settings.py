"""The site's settings. `Version` in tests/upgrade/deployment.py sets the environment variables."""

import os
from datetime import timedelta
from pathlib import Path

import environ

import django_pgqueue

# Every process imports this module, so none can fall back to the installed package unnoticed.
PACKAGE_ROOT = str(Path(django_pgqueue.__file__).parents[1])
if os.environ["SHOP_PACKAGE_ROOT"] != PACKAGE_ROOT:
    raise RuntimeError(f"Expected the package in {os.environ['SHOP_PACKAGE_ROOT']}, got {PACKAGE_ROOT}.")

SECRET_KEY = "only-for-the-upgrade-tests"
ALLOWED_HOSTS = ["testserver"]
DATABASES = {"default": environ.Env().db_url("SHOP_DATABASE_URL")}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
ROOT_URLCONF = "shop.urls"
STATIC_URL = "static/"
TIME_ZONE = "UTC"

INSTALLED_APPS = [
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    "django_celery_results",
    "django_pgqueue",
    "django_pgqueue.contrib.celery",
    "shop",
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
            ],
        },
    },
]

TASKS = {
    "default": {
        "BACKEND": "django_pgqueue.backend.PgQueueBackend",
        "QUEUES": [],
        "OPTIONS": {"POLL_INTERVAL": timedelta(seconds=0.1)},
    },
}

MAILERS = {
    "default": {"BACKEND": "django_pgqueue.mail.EmailBackend", "OPTIONS": {"using": "delivery"}},
    "delivery": {"BACKEND": "shop.mail.RecordingBackend"},
}

CELERY_BROKER_TRANSPORT = "django_pgqueue.contrib.celery:Transport"
CELERY_BROKER_URL = "pgqueue://"
CELERY_RESULT_BACKEND = "django-db"
