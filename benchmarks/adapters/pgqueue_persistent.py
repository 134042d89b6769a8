"""This queue with CONN_MAX_AGE=None: the baseline for connection reuse on default settings."""

from .django_base import PERSISTENT_DATABASES
from .pgqueue import *  # noqa: F403

DATABASES = PERSISTENT_DATABASES
