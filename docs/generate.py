"""Update the generated sections of docs/reference from the code: `python docs/generate.py`.

The text between a "generated" comment and the following "end generated" comment is replaced. The rest of each
page is written by hand.
"""

from __future__ import annotations

import argparse
import inspect
import os
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import fields, is_dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import django
from django.apps import apps
from django.core.management import BaseCommand
from sphinx.pycode import ModuleAnalyzer

DOCS = Path(__file__).resolve().parent
SECTION = re.compile(
    r"(<!-- generated: python docs/generate\.py \(([\w ]+)\) -->).*?(<!-- end generated -->)", re.DOTALL
)


def render_page(path: Path) -> str:
    """Return a page with its generated sections updated. Django must already be set up."""
    renderers = {
        "backend options": render_backend_options,
        "task options": render_task_options,
        "commands": render_commands,
        "signals": render_signals,
        "exceptions": render_exceptions,
        "models": render_models,
    }
    return SECTION.sub(lambda match: f"{match[1]}\n\n{renderers[match[2]]()}\n\n{match[3]}", path.read_text())


def render_backend_options() -> str:
    from django_pgqueue.conf import Options

    comments = get_attribute_comments(Options.__module__, Options.__name__)
    rows = [
        (f"`{option.name.upper()}`", format_default(getattr(Options(), option.name)), comments[option.name])
        for option in fields(Options)
    ]
    return format_table(("Option", "Default", "Description"), rows)


def render_task_options() -> str:
    from django_pgqueue.tasks.base import PgTask, TaskOptions

    comments = get_attribute_comments(TaskOptions.__module__, TaskOptions.__name__)
    overridable = inspect.signature(PgTask.using).parameters
    rows = [
        (
            f"`{name}`",
            f"`{annotation.__forward_arg__}`",
            "Yes" if name in overridable else "No",
            comments[name],
        )
        for name, annotation in inspect.get_annotations(TaskOptions).items()
    ]
    return format_table(("Option", "Type", "In `using()`", "Description"), rows)


def render_signals() -> str:
    comments = get_attribute_comments("django_pgqueue.signals")
    return format_table(("Signal", "Description"), [(f"`{name}`", text) for name, text in comments.items()])


def render_exceptions() -> str:
    from django_pgqueue import exceptions

    rows = [
        (f"`{name}`", get_summary(cls))
        for name, cls in inspect.getmembers(exceptions, inspect.isclass)
        if cls.__module__ == exceptions.__name__
    ]
    return format_table(("Exception", "Description"), rows)


def render_models() -> str:
    rows = [
        (f"`{model.__name__}`", get_summary(model), format_names(field.name for field in model._meta.fields))
        for model in apps.get_app_config("django_pgqueue").get_models()
    ]
    return format_table(("Model", "Description", "Fields"), sorted(rows))


def render_commands() -> str:
    from django_pgqueue.management.subcommands import SUBCOMMANDS, load_subcommand

    blocks: list[str] = []
    for name in SUBCOMMANDS:
        blocks += render_command(name if name == "runworker" else f"pgqueue {name}", load_subcommand(name))
    return "\n\n".join(blocks)


def render_command(name: str, command: Any) -> Iterator[str]:
    """Yield the Markdown blocks that describe one command."""
    parser = command.create_parser("manage.py", name)
    examples = [f"python manage.py {name} {example}".rstrip() for example in command.examples]
    yield f"## `{name}`"
    yield command.help
    yield "\n".join(["```text", *examples, "```"])
    if actions := get_action_parsers(parser):
        rows = [(f"`{action}`", subparser.description or "") for action, subparser in actions.items()]
        yield format_table(("Action", "Description"), rows)
        yield render_action_arguments(actions)
    else:
        yield format_table(("Argument", "Description"), describe_arguments(parser))
    yield format_table(("Exit status", "Meaning"), command.exit_codes.items())


def render_action_arguments(actions: dict[str, argparse.ArgumentParser]) -> str:
    """Return a table that lists each argument with the actions that accept it."""
    accepted_by = defaultdict(list)
    for action, parser in actions.items():
        for argument in describe_arguments(parser):
            accepted_by[argument].append(action)
    rows = []
    for (usage, description), names in accepted_by.items():
        others = [action for action in actions if action not in names]
        if len(others) >= len(names):
            scope = format_names(names)
        else:
            scope = f"All except {format_names(others)}" if others else "All"
        rows.append((usage, scope, description))
    return format_table(("Argument", "Actions", "Description"), sorted(rows))


def get_arguments(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    return parser._actions  # argparse has no public way to list a parser's arguments.


def get_action_parsers(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    return next((arg.choices for arg in get_arguments(parser) if isinstance(arg.choices, dict)), {})


def describe_arguments(parser: argparse.ArgumentParser) -> Iterator[tuple[str, str]]:
    """Yield the usage and help of each argument, except for Django's standard options."""
    standard = {argument.dest for argument in get_arguments(BaseCommand().create_parser("", ""))}
    for argument in get_arguments(parser):
        if argument.dest in standard or argument.help == argparse.SUPPRESS:
            continue
        value = "" if argument.nargs == 0 else argument.metavar or argument.dest.upper()
        usage = f"{', '.join(argument.option_strings)} {value}".strip()
        yield f"`{usage}`", (argument.help or "") % vars(argument)


def get_attribute_comments(module: str, class_name: str = "") -> dict[str, str]:
    """Return the `#:` comments of a module's or class's attributes, by attribute name."""
    comments = ModuleAnalyzer.for_module(module).find_attr_docs()
    return {name: " ".join(lines).strip() for (owner, name), lines in comments.items() if owner == class_name}


def get_summary(cls: type) -> str:
    """Return the first paragraph of a class's docstring."""
    return (inspect.getdoc(cls) or "").partition("\n\n")[0]


def format_default(value: Any) -> str:
    if isinstance(value, timedelta):
        return format_duration(value)
    if is_dataclass(value):
        return f"`{type(value).__name__}` (see description)"
    return f'`"{value}"`' if isinstance(value, str) else f"`{value!r}`"


def format_duration(duration: timedelta) -> str:
    """Format a duration in the largest unit that divides it evenly."""
    for unit, seconds in {"day": 86400, "hour": 3600, "minute": 60, "second": 1}.items():
        count, remainder = divmod(duration.total_seconds(), seconds)
        if not remainder:
            return f"{count:g} {unit}{'' if count == 1 else 's'}"
    return f"{duration.total_seconds():g} seconds"


def format_names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def format_table(headers: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = []
    for row in (headers, ["---"] * len(headers), *rows):
        cells = (str(cell).replace("|", "\\|").replace("\n", " ") for cell in row)
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


if __name__ == "__main__":
    sys.path.insert(0, str(DOCS.parent))
    os.environ["DJANGO_SETTINGS_MODULE"] = "testproject.settings"
    django.setup()
    for page in (DOCS / "reference").glob("*.md"):
        page.write_text(render_page(page))
