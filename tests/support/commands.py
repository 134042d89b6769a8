"""Helpers that run management commands in the test process, or parse their arguments."""

from io import StringIO
from typing import Any

from django.core.management import call_command

from django_pgqueue.management.commands.runworker import Command
from django_pgqueue.management.worker_options import build_worker_settings


def run_health(*args: str, timeout: str = "60") -> tuple[int, str]:
    """Return the exit status and output line. The long timeout allows for a loaded machine."""
    out, code = StringIO(), 0
    try:
        call_command("pgqueue", "health", *args, "--timeout", timeout, stdout=out)
    except SystemExit as error:
        code = int(error.code or 0)
    (line,) = out.getvalue().splitlines()
    return code, line


def run_status(*args: str) -> str:
    out = StringIO()
    call_command("pgqueue", "status", *args, "--timeout", "60", stdout=out)
    return out.getvalue()


def run_jobs_command(*args: str) -> tuple[str, str]:
    out, err = StringIO(), StringIO()
    call_command("pgqueue", "jobs", *args, stdout=out, stderr=err)
    return out.getvalue(), err.getvalue()


def parse_worker_flags(*flags: str) -> Any:
    """Return the WorkerSettings for the given command-line arguments."""
    parser = Command().create_parser("manage.py", "runworker")
    return build_worker_settings(vars(parser.parse_args(flags)))
