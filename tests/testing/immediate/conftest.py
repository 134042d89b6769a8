"""Fixtures that make ImmediateBackend the default task backend."""

import copy

import pytest


@pytest.fixture(autouse=True)
def immediate(settings) -> None:
    tasks = copy.deepcopy(settings.TASKS)
    tasks["default"]["BACKEND"] = "django_pgqueue.testing.ImmediateBackend"
    settings.TASKS = tasks
