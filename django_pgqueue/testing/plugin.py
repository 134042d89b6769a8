"""A pytest plugin that makes the queue follow a clock that a test has mocked.

pytest loads the plugin wherever this package is installed, even without Django settings, so this module
must not import Django.
"""

import sys
from importlib import import_module

import pytest


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Make the queue follow a mocked clock before any fixture can enqueue a job, if the project uses the queue."""
    if "django_pgqueue.models" in sys.modules:
        import_module(".frozen_time", __package__)
