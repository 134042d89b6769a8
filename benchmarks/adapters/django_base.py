"""Minimal settings shared by the Django adapters, with DEBUG off and default logging."""

import os

from psycopg.conninfo import conninfo_to_dict

_given = conninfo_to_dict(os.environ["PGQUEUE_DATABASE_URL"])

SECRET_KEY = "only-for-benchmarks"
DEBUG = False
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _given.pop("dbname"),
        **{key.upper(): _given.pop(key) for key in ("host", "port", "user", "password") if key in _given},
        "OPTIONS": _given,
    }
}
# This queue runs on the settings above, which leave CONN_MAX_AGE at 0 like `startproject`. The other Django queues
# get persistent connections, so that reconnecting does not count against them.
PERSISTENT_DATABASES = {"default": {**DATABASES["default"], "CONN_MAX_AGE": None}}


def migrate():
    """Create the tables of the installed apps."""
    from django.core.management import call_command

    call_command("migrate", run_syncdb=True, verbosity=0)
