"""One table of bounds: a value is in its domain or not, wherever it is written."""

from __future__ import annotations

from argparse import ArgumentParser
from datetime import timedelta
from typing import Any

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError

from django_pgqueue import constants, task
from django_pgqueue.compat import InvalidTask
from django_pgqueue.conf import Options, read_options
from django_pgqueue.management.worker_options import add_worker_arguments, build_worker_settings
from django_pgqueue.worker.options import WorkerSettings

BOTH = {"lease": constants.LEASE, "timeout": constants.TIMEOUT, "max_attempts": constants.MAX_ATTEMPTS}
STEP = {"lease": timedelta(days=1), "timeout": timedelta(days=1), "max_attempts": 1}


def nothing() -> None:
    """Do nothing."""


def settings_of(*flags: str) -> WorkerSettings:
    parser = ArgumentParser()
    add_worker_arguments(parser)  # type: ignore[arg-type]
    return build_worker_settings(vars(parser.parse_args(flags)))


@pytest.mark.parametrize("name", BOTH)
@pytest.mark.parametrize("end", ["minimum", "maximum"])
def test_an_option_and_a_task_take_the_ends_of_a_bound_and_nothing_beyond(name: str, end: str) -> None:
    value: Any = getattr(BOTH[name], end)
    assert getattr(read_options("default", {name.upper(): value}), name) == value
    assert getattr(task(**{name: value})(nothing), name) == value
    beyond = value + STEP[name] if end == "maximum" else value - STEP[name]
    with pytest.raises(ImproperlyConfigured, match=name.upper()):
        read_options("default", {name.upper(): beyond})
    with pytest.raises(InvalidTask, match=name):
        task(**{name: beyond})(nothing)


@pytest.mark.parametrize(("name", "days"), [("lease", 3000), ("timeout", 20_000)])
def test_a_duration_that_is_too_long_is_so_in_options_in_a_task_and_as_a_flag(name: str, days: int) -> None:
    with pytest.raises(ImproperlyConfigured, match=name.upper()):
        read_options("default", {name.upper(): timedelta(days=days)})
    with pytest.raises(InvalidTask, match=name):
        task(**{name: timedelta(days=days)})(nothing)
    if name == "lease":
        with pytest.raises(CommandError, match="--lease"):
            settings_of("--lease", str(days * 86_400))


def test_the_poll_interval_has_the_same_ends_as_an_option_and_as_a_flag() -> None:
    for value in (constants.POLL_INTERVAL.minimum, constants.POLL_INTERVAL.maximum):
        assert read_options("default", {"POLL_INTERVAL": value}).poll_interval == value
        assert settings_of("--interval", str(value.total_seconds())).interval == value
    beyond = constants.POLL_INTERVAL.maximum + timedelta(seconds=1)
    with pytest.raises(ImproperlyConfigured, match="POLL_INTERVAL"):
        read_options("default", {"POLL_INTERVAL": beyond})
    with pytest.raises(CommandError, match="--interval"):
        settings_of("--interval", str(beyond.total_seconds()))


def test_without_a_word_the_options_the_flags_and_a_workers_settings_have_the_tables_defaults() -> None:
    options, told, plain = Options(), settings_of(), WorkerSettings(using="default", options=Options())
    for settings in (told, plain):
        assert settings.lease == options.lease == constants.LEASE.default
        assert settings.interval == options.poll_interval == constants.POLL_INTERVAL.default
        assert settings.concurrency == constants.CONCURRENCY.default
        assert settings.shutdown_timeout == constants.SHUTDOWN_TIMEOUT.default
        assert settings.max_tasks == constants.MAX_TASKS.default
    assert (options.max_attempts, options.timeout, options.heartbeat_interval) == (5, None, None)
