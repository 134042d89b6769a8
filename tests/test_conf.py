"""Tests for the defaults and validation of the options in the TASKS setting."""

from datetime import timedelta
from typing import Any

import pytest
from django.core.exceptions import ImproperlyConfigured

from django_pgqueue import Backoff
from django_pgqueue.backend import PgQueueBackend
from django_pgqueue.conf import (
    Options,
    backend_aliases,
    get_backend_queues,
    get_queues_setting_error,
    parse_backend_options,
)

SECOND = timedelta(seconds=1)


def test_option_defaults_match_documentation() -> None:
    options = parse_backend_options("default", {})
    assert options.lease == timedelta(seconds=30)
    assert options.effective_heartbeat_interval == timedelta(seconds=10)
    assert (options.max_attempts, options.fencing, options.listen) == (5, "token", True)
    assert options.poll_interval == SECOND
    assert (options.keep_done, options.keep_failed) == (timedelta(days=1), timedelta(days=14))
    assert (options.timeout, options.database) == (None, None)
    assert isinstance(options.backoff, Backoff)


def test_unlisted_queues_use_default_retention() -> None:
    day = timedelta(days=1)
    assert parse_backend_options("default", {"KEEP_DONE": {"emails": SECOND}}).keep_done == {
        "emails": SECOND,
        "*": day,
    }
    assert parse_backend_options("default", {"KEEP_FAILED": {}}).keep_failed == {"*": 14 * day}


@pytest.mark.parametrize(
    "raw",
    [
        {"LEASE": timedelta(milliseconds=100)},
        {"LEASE": timedelta(days=365)},
        {"LEASE": 2 * SECOND, "HEARTBEAT_INTERVAL": SECOND},
        {
            "HEARTBEAT_INTERVAL": None,
            "TIMEOUT": None,
            "KEEP_DONE": None,
            "KEEP_FAILED": None,
            "DATABASE": None,
        },
        {"KEEP_DONE": timedelta(0), "KEEP_FAILED": timedelta(0), "KEEP_CANCELLED": timedelta(0)},
        {"KEEP_DONE": {"emails": SECOND, "audit": None, "*": timedelta(0)}},
        {"MAX_ATTEMPTS": 1},
        {"MAX_ATTEMPTS": 1_000_000},
        {"FENCING": "strict"},
        {"LISTEN": False},
        {"BACKOFF": lambda attempt, error: None},
        {"DATABASE": "other"},
        {"CHILD_INITIALIZER": "shop.startup.prepare"},
    ],
)
def test_valid_option_is_accepted(raw: dict[str, Any]) -> None:
    options = parse_backend_options("default", raw)
    assert {name: getattr(options, name.lower()) for name in raw} == raw


@pytest.mark.parametrize(
    ("raw", "message"),
    [
        ({"LEASE": 30}, "LEASE must be a datetime.timedelta, not 30"),
        ({"LEASE": None}, "LEASE must be a datetime.timedelta, not None"),
        ({"LEASE": "30"}, "LEASE must be a datetime.timedelta, not '30'"),
        ({"LEASE": timedelta(0)}, "LEASE must be at least 0:00:00.1"),
        ({"LEASE": -SECOND}, "LEASE must be at least 0:00:00.1"),
        ({"LEASE": timedelta(days=366)}, "LEASE must be at least .* and at most 365 days"),
        ({"HEARTBEAT_INTERVAL": 5}, "HEARTBEAT_INTERVAL must be a datetime.timedelta"),
        ({"POLL_INTERVAL": timedelta(0)}, "POLL_INTERVAL must be at least"),
        ({"POLL_INTERVAL": 0.5}, "POLL_INTERVAL must be a datetime.timedelta"),
        ({"KEEP_DONE": -SECOND}, "KEEP_DONE must be at least 0:00:00 and"),
        ({"KEEP_FAILED": 86400}, "KEEP_FAILED must be a datetime.timedelta"),
        ({"KEEP_CANCELLED": "1 day"}, "KEEP_CANCELLED must be a datetime.timedelta, not '1 day'"),
        ({"KEEP_DONE": {"emails": 5}}, r"KEEP_DONE\['emails'\] must be a datetime.timedelta, not 5"),
        ({"KEEP_DONE": {"*": -SECOND}}, r"KEEP_DONE\['\*'\] must be at least 0:00:00"),
        ({"KEEP_DONE": {None: SECOND}}, "KEEP_DONE must have queue names as keys, .* not None"),
        ({"KEEP_DONE": {"": SECOND}}, "KEEP_DONE must have queue names as keys"),
        ({"KEEP_DONE": [SECOND]}, "KEEP_DONE must be a datetime.timedelta"),
        ({"TIMEOUT": timedelta(0)}, "TIMEOUT must be at least"),
        ({"TIMEOUT": timedelta.max}, "TIMEOUT must be at least"),
        ({"MAX_ATTEMPTS": 0}, "MAX_ATTEMPTS must be between 1 and 1000000, not 0"),
        ({"MAX_ARGUMENT_BYTES": 5}, "MAX_ARGUMENT_BYTES must be between 1024 and 104857600, not 5"),
        ({"MAX_ARGUMENT_BYTES": "5 MB"}, "MAX_ARGUMENT_BYTES must be an integer, not '5 MB'"),
        ({"CHILD_INITIALIZER": "prepare"}, "CHILD_INITIALIZER must be a dotted path, .* not 'prepare'"),
        ({"CHILD_INITIALIZER": print}, "CHILD_INITIALIZER must be a dotted path"),
        ({"MAX_ATTEMPTS": -1}, "MAX_ATTEMPTS must be between"),
        ({"MAX_ATTEMPTS": 10**12}, "MAX_ATTEMPTS must be between"),
        ({"MAX_ATTEMPTS": 1.5}, "MAX_ATTEMPTS must be an integer, not 1.5"),
        ({"MAX_ATTEMPTS": "3"}, "MAX_ATTEMPTS must be an integer, not '3'"),
        ({"MAX_ATTEMPTS": True}, "MAX_ATTEMPTS must be an integer, not True"),
        ({"MAX_ATTEMPTS": float("nan")}, "MAX_ATTEMPTS must be an integer, not nan"),
        ({"MAX_ATTEMPTS": None}, "MAX_ATTEMPTS must be an integer, not None"),
        ({"FENCING": "none"}, "FENCING must be one of token, strict, not 'none'"),
        ({"FENCING": []}, "FENCING must be one of"),
        ({"REUSE_CONNECTIONS": 0}, "REUSE_CONNECTIONS must be True or False, not 0"),
        ({"LISTEN": 1}, "LISTEN must be True or False, not 1"),
        ({"BACKOFF": 2}, "BACKOFF must be a Backoff or a callable"),
        ({"DATABASE": "elsewhere"}, r"DATABASE must be one of DATABASES \(default, other\), not 'elsewhere'"),
        ({"DATABASE": ["default"]}, "DATABASE must be one of DATABASES"),
        ({"lease": SECOND}, "unknown option lease; the options are BACKOFF, CHILD_INITIALIZER, DATABASE"),
        ({"RETRIES": 3, 5: 6}, "unknown option 5, RETRIES"),
        ([("LEASE", SECOND)], "must be a dict"),
        (None, "must be a dict, not None"),
    ],
)
def test_invalid_option_raises_error_naming_the_option(raw: Any, message: str) -> None:
    with pytest.raises(ImproperlyConfigured, match=message) as error:
        parse_backend_options("pg", raw)
    assert str(error.value).startswith("TASKS['pg']['OPTIONS']")


@pytest.mark.parametrize("interval", [16, 30, 31, 3600])
def test_heartbeat_interval_above_half_the_lease_is_invalid(interval: int) -> None:
    with pytest.raises(ImproperlyConfigured, match="HEARTBEAT_INTERVAL .* must be at most half of LEASE"):
        Options(lease=timedelta(seconds=30), heartbeat_interval=timedelta(seconds=interval))
    with pytest.raises(ImproperlyConfigured, match="HEARTBEAT_INTERVAL"):
        parse_backend_options("default", {"HEARTBEAT_INTERVAL": timedelta(seconds=interval)})


def test_heartbeat_interval_defaults_to_third_of_lease() -> None:
    assert Options(lease=timedelta(seconds=3)).effective_heartbeat_interval == SECOND
    assert Options(
        lease=timedelta(seconds=30), heartbeat_interval=timedelta(seconds=15)
    ).effective_heartbeat_interval == timedelta(seconds=15)


def test_backend_aliases_excludes_other_backends(settings) -> None:
    settings.TASKS = {
        "default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"},
        "pg": {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": ["a", "b"]},
        "any": {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": []},
    }
    assert backend_aliases() == ["pg", "any"]
    assert (get_backend_queues("pg"), get_backend_queues("any")) == ({"a", "b"}, set())


@pytest.mark.parametrize("queues", ["default", None, 5, ["a", None], [""], ["q" * 101], {"a": 1}, b"ab"])
def test_queues_setting_must_be_list_of_names(settings, queues: Any) -> None:
    settings.TASKS = {
        "default": {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": queues},
    }
    assert "must be a list of names" in (get_queues_setting_error("default") or "")
    assert get_backend_queues("default") == set()


class CustomBackend(PgQueueBackend):
    """A backend subclass with a different import path."""


def test_backend_aliases_includes_subclasses(settings):
    from django_pgqueue.conf import backend_aliases

    settings.TASKS = {
        "ours": {"BACKEND": "django_pgqueue.backend.PgQueueBackend"},
        "own": {"BACKEND": f"{__name__}.CustomBackend"},
        "gone": {"BACKEND": "no.such.Backend"},
        "none": {},
    }
    assert backend_aliases() == ["ours", "own"]
