"""Base classes, argument parsing and output helpers for the queue's management commands.

Errors are reported in one line. Invalid arguments exit with status 2, and database errors with status 1.

Commands write English. Those that share translated text with the admin use Django's `no_translations`. The base
classes do not, because `runworker` and other commands run project code that expects the project's language.
"""

from __future__ import annotations

import json
import math
import os
import re
import select
import signal
import sys
from argparse import SUPPRESS
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime, timedelta
from getpass import getuser
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import DatabaseError, InterfaceError, connections
from django.utils import timezone
from django.utils.connection import ConnectionDoesNotExist

from ..checks import check_queue
from ..constants import MAX_QUEUE_NAME, Bound
from ..db.errors import first_line, sqlstate
from ..db.routing import queue_database
from ..formatting import showable
from ..serialization import storable
from ..worker.options import Address

USAGE = 2


class PipeSafeCommand(BaseCommand):
    """A command that exits quietly when its output pipe is closed, for example by `| head`."""

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Run the command, and exit with the status for SIGPIPE if standard output has no reader."""
        try:
            output = super().execute(*args, **options)
            self.stdout.flush()
        except BrokenPipeError:
            if not _is_unread():
                raise
            with open(os.devnull, "w") as nobody:  # Python flushes once more at its end
                os.dup2(nobody.fileno(), sys.stdout.fileno())
            raise SystemExit(128 + signal.SIGPIPE) from None
        return output


class QueueCommand(PipeSafeCommand):
    """Looks at the settings of the queue before Django's system checks, which say the same in five lines."""

    def check(self, *args: Any, **kwargs: Any) -> None:
        """Run the checks. Raises CommandError with exit code 2 for the first error of this app's."""
        try:
            messages = check_queue()
        except (ImproperlyConfigured, ConnectionDoesNotExist) as error:
            raise CommandError(_on_one_line(str(error)), returncode=USAGE) from None
        for message in messages:
            if message.is_serious() and not message.is_silenced():
                said = f"{message.msg.rstrip('.')}. {message.hint or ''}"
                raise CommandError(_on_one_line(said), returncode=USAGE)
        try:
            super().check(*args, **kwargs)
        except ImproperlyConfigured as error:  # a misspelt BACKEND, which is nobody's here
            raise CommandError(_on_one_line(str(error)), returncode=USAGE) from None


def _is_unread() -> bool:
    """Return whether nobody is left who could read what the command writes."""
    try:
        output = sys.stdout.fileno()
    except OSError:  # it is no file
        return False
    poll = select.poll()
    poll.register(output, 0)  # an error is told without having been asked for
    return any(events & select.POLLERR for _, events in poll.poll(0))


def queue_alias(given: str | None) -> str:
    """Return the alias of the queue's database. Raises CommandError (exit code 2) if it is none of PostgreSQL."""
    using = queue_database(given)
    if using not in connections:
        text = "there is no alias %(alias)r in DATABASES (%(known)s)"
        raise misused(text, alias=using, known=", ".join(connections))
    try:
        vendor = connections[using].vendor
    except ImproperlyConfigured as error:
        raise CommandError(_on_one_line(str(error)), returncode=USAGE) from None
    if vendor != "postgresql":
        raise misused("DATABASES[%(alias)r] is not PostgreSQL", alias=using)
    return using


def _on_one_line(text: str) -> str:
    return " ".join(text.split())


def misused(text: str, **given: Any) -> CommandError:
    """Return a usage error (exit status 2), interpolating the keyword arguments into `text`."""
    return CommandError(text % given, returncode=USAGE)


def whole_number(option: str, text: str | int, bound: Bound) -> int:
    """Return the whole number given for `option`. Raises CommandError (exit code 2) outside its bound."""
    try:
        number = int(text)
    except (TypeError, ValueError):
        raise misused("%(option)s must be a whole number, not %(value)r", option=option, value=text) from None
    if not bound.contains(number):
        text = "%(option)s must be between %(least)s and %(most)s, not %(value)s"
        raise misused(text, option=option, least=bound.minimum, most=bound.maximum, value=number)
    return number


def seconds(option: str, text: str | float, bound: Bound) -> timedelta:
    """Return the duration given in seconds for `option`. Raises CommandError (exit code 2) outside its bound."""
    least, most = bound.minimum.total_seconds(), bound.maximum.total_seconds()
    try:
        number = float(text)
    except (TypeError, ValueError):
        number = math.nan
    if not least <= number <= most:
        raise misused(
            "%(option)s must be a number of seconds between %(least)s and %(most)s, not %(value)r",
            option=option,
            least=f"{least:.10g}",
            most=f"{most:.10g}",
            value=text,
        )
    return timedelta(seconds=number)


DEFAULT_HOST = "127.0.0.1"
ADDRESS = re.compile(r"(?:(?:\[(?P<v6>[0-9A-Fa-f:.]+)\]|(?P<host>[\w.-]+)):)?(?P<port>[0-9]{1,5})")
MOST_PORT = 65_535


def address(option: str, text: str | None) -> Address | None:
    """Return the address given for `option` as PORT, HOST:PORT or [IPv6]:PORT; without a host only this one is let in.

    Raises CommandError (exit code 2) for anything else.
    """
    if text is None:
        return None
    found = ADDRESS.fullmatch(str(text).strip())
    if found is None or int(found["port"]) > MOST_PORT:
        raise misused(
            "%(option)s must be a port or HOST:PORT, such as 8001, 0.0.0.0:8001 or [::]:8001, not %(value)r",
            option=option,
            value=str(text)[:100],
        )
    return Address(found["v6"] or found["host"] or DEFAULT_HOST, int(found["port"]))


def is_storable(text: str) -> bool:
    """Whether a column can hold the text; bytes that are no UTF-8 come from a command line as lone surrogates."""
    return storable(text, len(text)) == text


def queue_names(option: str, text: str) -> list[str] | None:
    """Return the names in a comma-separated list, None for `*` (every queue).

    Names are taken literally, but for white space around them: there are no wildcards, and a name with a comma
    cannot be given. Raises CommandError (exit code 2) for an empty list or name, or a `*` inside one.
    """
    names = [name.strip() for name in text.split(",")]
    if names == ["*"]:
        return None
    for name in names:
        if not name or "*" in name or not is_storable(name) or len(name) > MAX_QUEUE_NAME:
            raise misused(
                "%(option)s must be * or a comma-separated list of queue names, not %(value)r",
                option=option,
                value=text[:100],
            )
    return list(dict.fromkeys(names))


_MISSING_SCHEMA_SQLSTATES = ("42P01", "42703")  # undefined_table, undefined_column


def told(error: DatabaseError | InterfaceError) -> str:
    """Return in one line what the database said, or what to do if a table or a column is missing."""
    if sqlstate(error) in _MISSING_SCHEMA_SQLSTATES:
        text = "the queue's tables are missing, or older than this code: run manage.py migrate (%(error)s)"
    else:
        text = "the database says: %(error)s"
    return text % {"error": first_line(error)}


@contextmanager
def told_in_one_line() -> Iterator[None]:
    """Turn an error of the database into a CommandError (exit code 1) with its first line."""
    try:
        yield
    except (DatabaseError, InterfaceError) as error:
        raise CommandError(told(error), returncode=1) from error


def add_database(parser: CommandParser) -> None:
    """Add the option that names the database."""
    parser.add_argument("--database", help="Alias of the queue's database (default: what the routers say).")


def add_usual(parser: CommandParser) -> None:
    """Add the database, and Django's own options, which would else have to stand before the word."""
    add_database(parser)
    add_django_options(parser)


def add_django_options(parser: CommandParser) -> None:
    """Accept Django's standard options in a subparser."""
    for name in ("--settings", "--pythonpath"):
        parser.add_argument(name, default=SUPPRESS, help=SUPPRESS)
    parser.add_argument("-v", "--verbosity", type=int, default=SUPPRESS, help=SUPPRESS)
    for name in ("--traceback", "--no-color", "--force-color", "--skip-checks"):
        parser.add_argument(name, action="store_true", default=SUPPRESS, help=SUPPRESS)


def table(lines: Sequence[Sequence[str]]) -> Iterator[str]:
    """Give each line with its cells below each other."""
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        yield "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()


def system_user() -> str:
    """Return the name of whoever runs the command; a container's user may have none."""
    try:
        return getuser()
    except (KeyError, OSError):
        return ""


def json_text(value: Any) -> str:
    """Return a value as JSON for other programs: times as ISO 8601 has them, durations as seconds."""
    return json.dumps(value, indent=2, default=_plain)


def _plain(value: Any) -> Any:
    return value.total_seconds() if isinstance(value, timedelta) else value.isoformat()


def local(moment: datetime) -> str:
    """Return a moment as people in the current time zone write it."""
    shown = showable(moment)
    return f"{timezone.localtime(shown) if timezone.is_aware(shown) else shown:%Y-%m-%d %H:%M:%S}"
