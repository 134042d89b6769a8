"""Tests that settings, task options and command-line flags share the same bounds and defaults."""

from argparse import ArgumentParser
from datetime import timedelta
from typing import Any

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError
from django.tasks.exceptions import InvalidTask

from django_pgqueue import constants, task
from django_pgqueue.conf import Options, parse_backend_options
from django_pgqueue.management.worker_options import add_worker_arguments, build_worker_settings
from django_pgqueue.worker.options import WorkerSettings

SHARED_BOUNDS = {
    "lease": constants.LEASE,
    "timeout": constants.TIMEOUT,
    "max_attempts": constants.MAX_ATTEMPTS,
}
STEP = {"lease": timedelta(days=1), "timeout": timedelta(days=1), "max_attempts": 1}


def noop() -> None:
    """Do nothing."""


def parse_worker_flags(*flags: str) -> WorkerSettings:
    parser = ArgumentParser()
    add_worker_arguments(parser)  # type: ignore[arg-type]
    return build_worker_settings(vars(parser.parse_args(flags)))


@pytest.mark.parametrize("name", SHARED_BOUNDS)
@pytest.mark.parametrize("end", ["minimum", "maximum"])
def test_settings_and_task_options_accept_the_same_range_of_values(name: str, end: str) -> None:
    value: Any = getattr(SHARED_BOUNDS[name], end)
    assert getattr(parse_backend_options("default", {name.upper(): value}), name) == value
    assert getattr(task(**{name: value})(noop), name) == value
    out_of_range = value + STEP[name] if end == "maximum" else value - STEP[name]
    with pytest.raises(ImproperlyConfigured, match=name.upper()):
        parse_backend_options("default", {name.upper(): out_of_range})
    with pytest.raises(InvalidTask, match=name):
        task(**{name: out_of_range})(noop)


@pytest.mark.parametrize(("name", "days"), [("lease", 3000), ("timeout", 20_000)])
def test_excessive_duration_is_rejected_wherever_it_is_configured(name: str, days: int) -> None:
    with pytest.raises(ImproperlyConfigured, match=name.upper()):
        parse_backend_options("default", {name.upper(): timedelta(days=days)})
    with pytest.raises(InvalidTask, match=name):
        task(**{name: timedelta(days=days)})(noop)
    if name == "lease":
        with pytest.raises(CommandError, match="--lease"):
            parse_worker_flags("--lease", str(days * 86_400))


def test_poll_interval_setting_and_flag_share_bounds() -> None:
    for value in (constants.POLL_INTERVAL.minimum, constants.POLL_INTERVAL.maximum):
        assert parse_backend_options("default", {"POLL_INTERVAL": value}).poll_interval == value
        assert parse_worker_flags("--interval", str(value.total_seconds())).interval == value
    out_of_range = constants.POLL_INTERVAL.maximum + timedelta(seconds=1)
    with pytest.raises(ImproperlyConfigured, match="POLL_INTERVAL"):
        parse_backend_options("default", {"POLL_INTERVAL": out_of_range})
    with pytest.raises(CommandError, match="--interval"):
        parse_worker_flags("--interval", str(out_of_range.total_seconds()))


def test_settings_and_worker_flags_share_defaults() -> None:
    options, from_flags, plain = (
        Options(),
        parse_worker_flags(),
        WorkerSettings(using="default", options=Options()),
    )
    for settings in (from_flags, plain):
        assert settings.lease == options.lease == constants.LEASE.default
        assert settings.interval == options.poll_interval == constants.POLL_INTERVAL.default
        assert settings.concurrency == constants.CONCURRENCY.default
        assert settings.shutdown_timeout == constants.SHUTDOWN_TIMEOUT.default
        assert settings.max_tasks == constants.MAX_TASKS.default
    assert (options.max_attempts, options.timeout, options.heartbeat_interval) == (5, None, None)
