"""The test settings, re-exported here so that the worker may import this package's tasks."""

from testproject.settings import *  # noqa: F403
