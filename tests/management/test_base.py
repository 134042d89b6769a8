"""Tests for the handling of invalid settings and closed pipes that all commands share."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.test import override_settings

from django_pgqueue.management.base import BrokenPipeSafeCommand
from tests.support.harness import MANAGE

BACKEND = "django_pgqueue.backend.PgQueueBackend"
COMMANDS = ["runworker", "pgqueue prune", "pgqueue jobs list"]


class UnknownAliasRouter:
    """A router that returns an alias that is not in DATABASES."""

    def db_for_write(self, model: Any, **hints: Any) -> str:
        return "lost"


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"TASKS": {"default": {"BACKEND": BACKEND, "OPTIONS": {"LEES": 3}}}}, "LEES"),
        ({"TASKS": {"default": {"BACKEND": BACKEND, "OPTIONS": {"DATABASE": "gone"}}}}, "gone"),
        ({"TASKS": {"default": {"BACKEND": BACKEND, "QUEUES": "emails"}}}, "QUEUES"),
        ({"TASKS": {"default": {"BACKEND": f"{BACKEND}s"}}}, "PgQueueBackends"),
        ({"TASKS": {"default": BACKEND}}, "TASKS"),
        ({"TASKS": [BACKEND]}, "TASKS"),
        ({"DATABASE_ROUTERS": [UnknownAliasRouter()]}, "lost"),
    ],
    ids=[
        "unknown option",
        "unknown database",
        "queues as text",
        "misspelt backend",
        "backend is not a dict",
        "TASKS is a list",
        "unknown alias of a router",
    ],
)
@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.compat
def test_invalid_settings_cause_one_line_usage_error(
    command: str, settings: dict[str, Any], expected: str
) -> None:
    with override_settings(**settings), pytest.raises(CommandError) as excinfo:
        call_command(*command.split(), skip_checks=False)
    assert excinfo.value.returncode == 2
    assert expected in str(excinfo.value)
    assert "\n" not in str(excinfo.value)


@pytest.mark.parametrize("tasks", [{}, None], ids=["empty", "missing"])
@pytest.mark.parametrize("command", COMMANDS[:2])
def test_missing_backend_is_usage_error(command: str, tasks: dict[str, Any] | None) -> None:
    with override_settings(TASKS=tasks), pytest.raises(CommandError, match="No backend in TASKS") as excinfo:
        call_command(*command.split())
    assert excinfo.value.returncode == 2


def test_unknown_database_alias_is_usage_error() -> None:
    with pytest.raises(CommandError, match=r"no alias 'gone' in DATABASES \(default, other\)") as excinfo:
        call_command("pgqueue", "jobs", "list", database="gone")
    assert excinfo.value.returncode == 2


@pytest.mark.nightly_variants
@pytest.mark.parametrize("is_buffered", [True, False])
def test_closed_stdout_pipe_exits_quietly(is_buffered: bool) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    environment = {
        **os.environ,
        "PGQUEUE_DATABASE_URL": "postgres:///",
        "PYTHONUNBUFFERED": "" if is_buffered else "1",
    }
    command = [sys.executable, str(MANAGE), "pgqueue_lab", "--list"]
    with os.fdopen(writer) as closed_pipe:
        process = subprocess.run(
            command, env=environment, stdout=closed_pipe, stderr=subprocess.PIPE, timeout=60
        )
    assert (process.returncode, process.stderr) == (128 + signal.SIGPIPE, b"")


def test_unrelated_broken_pipe_error_propagates() -> None:
    class BrokenPipeCommand(BrokenPipeSafeCommand):
        def handle(self, *args: Any, **options: Any) -> None:
            raise BrokenPipeError("child pipe")

    with pytest.raises(BrokenPipeError, match="child pipe"):
        call_command(BrokenPipeCommand())


@pytest.mark.slow
def test_syntax_error_in_task_module_keeps_its_line_breaks(tmp_path: Path) -> None:
    (tmp_path / "broken_tasks.py").write_text("def broken(:\n")
    tasks = {"default": {"BACKEND": BACKEND, "QUEUES": [], "OPTIONS": {"TASK_MODULES": ["broken_tasks"]}}}
    (tmp_path / "broken_settings.py").write_text(f"from testproject.settings import *\nTASKS = {tasks}")
    process = subprocess.run(
        [sys.executable, str(MANAGE), "runworker", "--settings=broken_settings", f"--pythonpath={tmp_path}"],
        env={**os.environ, "PGQUEUE_DATABASE_URL": "postgres:///"},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert "line 1\n    def broken(:\n               ^\nSyntaxError" in process.stderr
