"""Nonsense for every option: one clear line that names the option, and exit code 2."""

import re
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError
from django.test import override_settings

from django_pgqueue.management.commands.runworker import Command
from django_pgqueue.management.worker_options import worker_settings

NONSENSE = {
    "--concurrency": ["0", "-1", "1.5", "abc", "", "nan", str(10**12), "1e3"],
    "--max-tasks": ["0", "-1", "1.5", "abc", "", "nan", str(10**12)],
    "--prefetch": ["-1", "1.5", "abc", "", "nan", str(10**12)],
    "--max-memory": ["0", "-1", "1.5", "abc", "", "nan", "10", str(10**12)],
    "--max-tasks-per-child": ["0", "-1", "1.5", "abc", "", "nan", str(10**12), "100"],
    "--lease": ["0", "-1", "abc", "", "nan", "inf", str(10**12), "0.01"],
    "--interval": ["0", "-1", "abc", "", "nan", "inf", str(10**12)],
    "--shutdown-timeout": ["-1", "abc", "", "nan", "inf", str(10**12)],
    "--queue-name": ["", " ", "a,,b", "a,*", "x*", ",", "a\x00b", "q" * 101],
    "--exclude-queues": ["*", "a,,b", ",", "x*", "q" * 101],
    "--worker-id": ["", "  ", "a\nb", "\x07", "w" * 101],
    "--backend": ["", "missing", "DEFAULT"],
    "--health-port": [
        "",
        "abc",
        "-1",
        "1.5",
        "70000",
        ":8001",
        "host:",
        "::1:8001",
        "a b:1",
        "[x]:1",
        "9" * 300,
    ],
    "--health-file": ["", "a\x00b"],
    "--metrics-port": ["", "abc", "70000"],
    "--pool": ["", "fibres", "thread"],
}

CASES = [(option, value) for option, values in NONSENSE.items() for value in values]


def settings_of(*flags: str) -> Any:
    """Return what the command would start a worker with."""
    parser = Command().create_parser("manage.py", "runworker")
    return worker_settings(vars(parser.parse_args(flags)))


@pytest.mark.parametrize(
    ("option", "value"), CASES, ids=[f"{option} {value[:12]!r}" for option, value in CASES]
)
def test_nonsense_is_refused_in_one_line_that_names_the_option(
    option: str, value: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Reports 124 and 159."""
    try:
        settings_of(f"{option}={value}")
    except CommandError as refusal:
        assert refusal.returncode == 2
        message = str(refusal)
    except SystemExit as refusal:  # argparse's own answer to a choice that is none
        assert refusal.code == 2
        message = capsys.readouterr().err.strip().splitlines()[-1]
    else:
        pytest.fail("it was accepted")
    assert option in message
    assert "\n" not in message and "\x00" not in message
    assert len(message) < 300


def test_every_option_that_takes_a_value_is_among_the_refused() -> None:
    """Report 124."""
    parser = Command().create_parser("manage.py", "runworker")
    own = {
        action.option_strings[-1]
        for action in parser._actions
        if action.nargs != 0
        and action.option_strings
        and action.dest not in {"verbosity", "settings", "pythonpath"}
    }
    assert own <= set(NONSENSE)


def test_what_recycles_workers_is_taken() -> None:
    taken = settings_of("--pool=processes", "--max-tasks-per-child=100", "--max-memory=100000")
    assert (taken.max_tasks_per_child, taken.max_memory) == (100, 100_000)


def test_the_page_about_production_names_flags_that_exist() -> None:
    page = (Path(__file__).parents[2] / "docs/production.md").read_text()
    known = {flag for action in Command().create_parser("", "")._actions for flag in action.option_strings}
    named = set(re.findall(r"`(--[a-z-]+)", page)) - {"--init"}  # of Docker
    assert len(named) > 5
    assert named <= known


def test_excluding_all_queues_that_are_named_is_refused() -> None:
    """Report 124."""
    with pytest.raises(CommandError, match="--exclude-queues leaves no queue"):
        settings_of("--queue-name=a,b", "--exclude-queues=b,a")


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"HEARTBEAT_INTERVAL": timedelta(seconds=60)}, "HEARTBEAT_INTERVAL"),
        ({"LEASE": timedelta(seconds=0)}, "LEASE"),
        ({"LEASE": 30}, "LEASE"),
        ({"MAX_ATTEMPTS": 0}, "MAX_ATTEMPTS"),
        ({"MAX_ATTEMPTS": True}, "MAX_ATTEMPTS"),
        ({"POLL_INTERVAL": timedelta(seconds=-1)}, "POLL_INTERVAL"),
        ({"FENCING": "none"}, "FENCING"),
        ({"DATABASE": "missing"}, "DATABASE"),
        ({"LEES": timedelta(seconds=30)}, "LEES"),
    ],
)
def test_settings_that_do_not_fit_are_refused_in_one_line(options: dict[str, Any], named: str) -> None:
    """Reports 26 and 159."""
    tasks = {"default": {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "OPTIONS": options}}
    with override_settings(TASKS=tasks), pytest.raises(CommandError) as refusal:
        settings_of()
    assert refusal.value.returncode == 2
    assert named in str(refusal.value)
    assert "\n" not in str(refusal.value)


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("8001", ("127.0.0.1", 8001)),
        ("0.0.0.0:8001", ("0.0.0.0", 8001)),
        ("[::1]:8001", ("::1", 8001)),
        ("worker-1.example.com:0", ("worker-1.example.com", 0)),
    ],
)
def test_a_port_is_open_to_this_host_alone_unless_told(given: str, meant: tuple[str, int]) -> None:
    settings = settings_of("--health-port", given, "--metrics-port", given)
    assert settings.health_port == settings.metrics_port == meant


def test_a_metrics_port_names_the_package_that_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_pgqueue.management.worker_options.find_spec", lambda name: None)
    with pytest.raises(CommandError, match=r"pip install 'django-pgqueue-leases\[metrics\]'") as refusal:
        settings_of("--metrics-port", "9100")
    assert refusal.value.returncode == 2
