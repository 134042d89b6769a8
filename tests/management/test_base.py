"""Settings with which no command of the queue can work: one line that names them, and exit code 2."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from typing import Any

import pytest
from django.core.management import CommandError, call_command
from django.test import override_settings

from django_pgqueue.management.base import PipeSafeCommand
from tests.support.stage import MANAGE

OURS = "django_pgqueue.backend.PgQueueBackend"
COMMANDS = ["runworker", "pgqueue prune", "pgqueue audit"]


class Lost:
    """A router that names no alias of DATABASES."""

    def db_for_write(self, model: Any, **hints: Any) -> str:
        return "lost"


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"TASKS": {"default": {"BACKEND": OURS, "OPTIONS": {"LEES": 3}}}}, "LEES"),
        ({"TASKS": {"default": {"BACKEND": OURS, "OPTIONS": {"DATABASE": "gone"}}}}, "gone"),
        ({"TASKS": {"default": {"BACKEND": OURS, "QUEUES": "emails"}}}, "QUEUES"),
        ({"TASKS": {"default": {"BACKEND": f"{OURS}s"}}}, "PgQueueBackends"),
        ({"TASKS": {"default": OURS}}, "TASKS"),
        ({"TASKS": [OURS]}, "TASKS"),
        ({"DATABASE_ROUTERS": [Lost()]}, "lost"),
    ],
    ids=[
        "unknown option",
        "unknown database",
        "queues as text",
        "misspelt backend",
        "no dict",
        "a list",
        "unknown alias of a router",
    ],
)
@pytest.mark.parametrize("command", COMMANDS)
def test_settings_that_cannot_work_are_one_line_and_exit_code_2(
    command: str, settings: dict[str, Any], named: str
) -> None:
    with override_settings(**settings), pytest.raises(CommandError) as refusal:
        call_command(*command.split(), skip_checks=False)
    assert refusal.value.returncode == 2
    assert named in str(refusal.value)
    assert "\n" not in str(refusal.value)


@pytest.mark.parametrize("tasks", [{}, None], ids=["empty", "missing"])
@pytest.mark.parametrize("command", COMMANDS[:2])
def test_a_project_without_the_backend_is_told_so(command: str, tasks: dict[str, Any] | None) -> None:
    with override_settings(TASKS=tasks), pytest.raises(CommandError, match="no backend in TASKS") as refusal:
        call_command(*command.split())
    assert refusal.value.returncode == 2


def test_an_alias_on_the_command_line_that_is_none_is_wrong_usage() -> None:
    with pytest.raises(CommandError, match=r"no alias 'gone' in DATABASES \(default, other\)") as refusal:
        call_command("pgqueue", "audit", database="gone")
    assert refusal.value.returncode == 2


@pytest.mark.slow
@pytest.mark.parametrize("is_buffered", [True, False])
def test_a_reader_who_stops_reading_ends_a_command_quietly(is_buffered: bool) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    environment = {
        **os.environ,
        "PGQUEUE_DATABASE_URL": "postgres:///",
        "PYTHONUNBUFFERED": "" if is_buffered else "1",
    }
    command = [sys.executable, str(MANAGE), "pgqueue_lab", "--list"]
    with os.fdopen(writer) as unread:
        done = subprocess.run(command, env=environment, stdout=unread, stderr=subprocess.PIPE, timeout=60)
    assert (done.returncode, done.stderr) == (128 + signal.SIGPIPE, b"")


def test_another_broken_pipe_is_an_error() -> None:
    class Broken(PipeSafeCommand):
        def handle(self, *args: Any, **options: Any) -> None:
            raise BrokenPipeError("of a child")

    with pytest.raises(BrokenPipeError, match="of a child"):
        call_command(Broken())
