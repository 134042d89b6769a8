"""The django_pgqueue settings with an INFO handler, which logs every completed job."""

from .pgqueue import *  # noqa: F403

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "loggers": {"django_pgqueue": {"handlers": ["console"], "level": "INFO"}},
}
