"""The subcommands of `manage.py pgqueue`. Each module defines an ordinary Django `Command` class."""

from importlib import import_module

from django.core.management.base import BaseCommand

# Maps each name to its module, in the order of `pgqueue --help`.
SUBCOMMANDS = {
    "runworker": "..commands.runworker",
    "status": ".status",
    "health": ".health",
    "jobs": ".jobs",
    "queues": ".queues",
    "schedules": ".schedules",
    "prune": ".prune",
}


def load_subcommand(name: str) -> BaseCommand:
    """Import a subcommand's module and return a new instance of its command."""
    command: BaseCommand = import_module(SUBCOMMANDS[name], __name__).Command()
    return command
