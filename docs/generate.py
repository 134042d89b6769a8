"""Writes reference.md from the code: `.venv/bin/python docs/generate.py`."""

from __future__ import annotations

import argparse
import ast
import inspect
import os
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import fields, is_dataclass
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from typing import Any

DOCS = Path(__file__).parent
PACKAGE = DOCS.parent / "django_pgqueue"
WRITTEN = "<!-- Written by docs/generate.py from the code: change it there. -->"
LEVELS = {
    "debug": "DEBUG",
    "info": "INFO",
    "warning": "WARNING",
    "error": "ERROR",
    "exception": "ERROR",
    "critical": "CRITICAL",
}


def reference() -> str:
    """Return the page of settings, commands, checks, log events, signals and exceptions."""
    return "\n".join(
        [
            WRITTEN,
            "# Reference",
            "",
            "The names for Python code are in [the API](api.md).",
            "",
            "## Settings",
            "",
            'In `TASKS[alias]["OPTIONS"]`. Times are `timedelta`. `manage.py check` refuses an unknown name.',
            "",
            *_table(("option", "default", ""), _options()),
            "",
            "## Options of `@task`",
            "",
            "And `takes_context=True`, which gives the function a [`JobContext`](api.md) first.",
            "",
            *_table(("option", "type", ""), _task_options()),
            "",
            "`task.using(…)` takes the same for one job, except for task-level options (`no_retry_on`, `fencing`,",
            "`transactional`, `aliases`, `concurrency`, `rate`, `schedule`); and `run_after` and `headers`.",
            "",
            "## Commands",
            "",
            "All take Django's own options too, such as `--settings`.",
            "",
            *_commands(),
            "## System checks",
            "",
            "`manage.py check` runs them; those from a deployment's view run with `--deploy --database default`.",
            "",
            *_table(("id", "says"), _checks()),
            "",
            "## Log events",
            "",
            "The field `event` of each line that the loggers `django_pgqueue` and `django_pgqueue.jobs` write."
            " [Logs](logs.md) says when each comes, and what to do.",
            "",
            *_table(("event", "level", "line"), _events()),
            "",
            "## Signals",
            "",
            "In `django_pgqueue.signals`, beside the three of `django.tasks`. A receiver that raises is logged.",
            "",
            *_table(("signal", ""), _signals()),
            "",
            "## Exceptions",
            "",
            "In `django_pgqueue.exceptions`; those of the first table of [the API](api.md) also in `django_pgqueue`.",
            "",
            *_table(("exception", ""), _exceptions()),
            "",
        ]
    )


# Settings


def _options() -> Iterator[tuple[str, ...]]:
    from django_pgqueue.conf import Options

    docs = _attribute_docs("django_pgqueue.conf", "Options")
    for option in fields(Options):
        default = option.default_factory() if callable(option.default_factory) else option.default  # type: ignore[misc]
        yield f"`{option.name.upper()}`", _default(default), docs[option.name]


def _default(value: Any) -> str:
    if isinstance(value, timedelta):
        return _length(value)
    if is_dataclass(value):
        parts = (f"{item.name} {_default(getattr(value, item.name))}" for item in fields(value))
        return f"`{type(value).__name__}`: {', '.join(parts)}"
    if isinstance(value, str):
        return f'`"{value}"`'
    return f"{value:g}" if isinstance(value, float) else f"`{value!r}`"


def _length(duration: timedelta) -> str:
    """Return a length of time in the largest unit that it is a multiple of."""
    for unit, seconds in {"day": 86400, "hour": 3600, "minute": 60, "s": 1}.items():
        count, rest = divmod(duration.total_seconds(), seconds)
        if not rest:
            return f"{count:g} {unit}" + ("s" if count > 1 and unit != "s" else "")
    return f"{duration.total_seconds():g} s"


def _task_options() -> Iterator[tuple[str, ...]]:
    from django_pgqueue.tasks.base import TaskOptions

    docs = _attribute_docs("django_pgqueue.tasks.base", "TaskOptions")
    for name, hint in inspect.get_annotations(TaskOptions).items():
        yield f"`{name}`", f"`{_annotation(hint)}`", docs[name]


def _annotation(hint: Any) -> str:
    return str(getattr(hint, "__forward_arg__", hint))


def _attribute_docs(module: str, owner: str = "") -> dict[str, str]:
    """Return what the `#:` comments above attributes say, by name."""
    from sphinx.pycode import ModuleAnalyzer

    found = ModuleAnalyzer.for_module(module).find_attr_docs()
    return {name: " ".join(lines).strip() for (home, name), lines in found.items() if home == owner}


# Commands


def _commands() -> Iterator[str]:
    from django.core.management import find_commands, load_command_class

    for name in sorted(find_commands(str(PACKAGE / "management"))):
        command = load_command_class("django_pgqueue", name)
        parser = command.create_parser("manage.py", name)
        yield from (f"### `{name}`", "", str(command.help), "")
        yield from _arguments(parser, inherited=_inherited())
        yield from (inspect.getdoc(type(command)) or "", "")


def _inherited() -> set[str]:
    from django.core.management import BaseCommand

    return {action.dest for action in BaseCommand().create_parser("manage.py", "any")._actions}


def _arguments(parser: argparse.ArgumentParser, inherited: set[str]) -> Iterator[str]:
    own = [action for action in parser._actions if action.dest not in inherited]
    words = [action for action in own if isinstance(action, argparse._SubParsersAction)]
    rows = [(f"`{_usage(action)}`", _help(parser, action)) for action in own if action not in words]
    if rows:
        yield from (*_table(("", ""), rows), "")
    for action in words:
        about = {choice.dest: choice.help for choice in action._choices_actions}
        yield from _table(("action", ""), ((f"`{word}`", str(about[word])) for word in action.choices))
        yield from ("", *_table(("", "with", ""), _shared(action.choices, inherited)), "")


def _shared(
    choices: dict[str, argparse.ArgumentParser], inherited: set[str]
) -> Iterator[tuple[str, str, str]]:
    """Give each argument once, with the actions that take it; what one of them says in brackets is its own."""
    found: dict[str, dict[str, str]] = {}
    for word, parser in choices.items():
        for action in parser._actions:
            if action.dest not in inherited:
                found.setdefault(_usage(action), {})[word] = _help(parser, action)
    for usage, texts in found.items():
        text = next(iter(texts.values()))
        if len(set(texts.values())) > 1:
            text = re.sub(r" \(default: .*\)", "", text)
        without = [word for word in choices if word not in texts]
        if len(without) < len(texts):
            words = "all" + (f" but {_enumerated(without)}" if without else "")
        else:
            words = _enumerated(texts)
        yield f"`{usage}`", words, text


def _enumerated(words: Iterable[str]) -> str:
    return ", ".join(f"`{word}`" for word in words)


def _usage(action: argparse.Action) -> str:
    name = action.metavar if isinstance(action.metavar, str) else action.dest.upper()
    if not action.option_strings:
        return name
    takes = "" if action.nargs == 0 else f" {name}"
    return ", ".join(action.option_strings) + takes


def _help(parser: argparse.ArgumentParser, action: argparse.Action) -> str:
    return str(parser._get_formatter()._expand_help(action)) if action.help else ""


# Checks, log events


def _checks() -> Iterator[tuple[str, ...]]:
    """Give each id with its sentence as the source has it; where that is made of others, with its hint."""
    found = {}
    for path in sorted(PACKAGE.rglob("*.py")):
        tree = ast.parse(path.read_text())
        for call in ast.walk(tree):
            match call and isinstance(call, ast.Call) and _keyword(call, "id"):
                case ast.Constant(value=str(name)) if name.startswith("django_pgqueue."):
                    hint = _keyword(call, "hint")
                    text = _text(call.args[0], tree) or (_text(hint, tree) if hint else "")
                    found[name.partition(".")[2]] = text
    yield from ((f"`django_pgqueue.{name}`", found[name]) for name in sorted(found))


def _events() -> Iterator[tuple[str, ...]]:
    """Give each event with its level and its line, where the source has them as one call of the logger."""
    found: dict[str, tuple[set[str], set[str]]] = {}
    for path in sorted(PACKAGE.rglob("*.py")):
        tree = ast.parse(path.read_text())
        for call in ast.walk(tree):
            if not isinstance(call, ast.Call):
                continue
            for event in _events_of(call):
                levels, lines = found.setdefault(event, (set(), set()))
                said, words = call.func, call.args
                if getattr(said, "attr", "") == "log":  # there the level comes first
                    said, *words = words
                named = {str(getattr(node, "attr", "")).lower() for node in ast.walk(said)}
                levels |= {LEVELS[name] for name in named & LEVELS.keys()}
                if words and (text := _text(words[0], tree)):
                    lines.add(text)
    for event, (levels, lines) in sorted(found.items()):
        yield f"`{event}`", ", ".join(sorted(levels)), "<br>".join(sorted(lines))


def _events_of(call: ast.Call) -> Iterator[str]:
    extra = _keyword(call, "extra")
    for node in ast.walk(extra) if extra else ():
        if (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Name)
            and node.func.id in ("about", "_facts")
        ):
            first = node.args[0]
            if isinstance(first, ast.Constant):
                yield first.value


def _keyword(call: ast.Call, name: str) -> ast.expr | None:
    return next((word.value for word in call.keywords if word.arg == name), None)


def _text(node: ast.expr, tree: ast.AST) -> str:
    """Return a text as the source has it; "" where it is made in another way."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.BinOp(left=left, op=ast.Mod()):
            return _text(left, tree)
        case ast.JoinedStr(values=parts):
            return "".join(str(part.value) if isinstance(part, ast.Constant) else "…" for part in parts)
        case ast.IfExp(body=body):
            return _text(body, tree)
        case ast.Name(id=name):
            given = [
                each.value
                for each in ast.walk(tree)
                if isinstance(each, ast.Assign) and each.lineno < node.lineno and _names(each) == [name]
            ]
            return _text(max(given, key=lambda each: each.lineno), tree) if given else ""
    return ""


def _names(assignment: ast.Assign) -> list[str]:
    return [target.id for target in assignment.targets if isinstance(target, ast.Name)]


# Signals, exceptions, names


def _signals() -> Iterator[tuple[str, ...]]:
    for name, text in _attribute_docs("django_pgqueue.signals").items():
        yield f"`{name}`", text


def _exceptions() -> Iterator[tuple[str, ...]]:
    module = import_module("django_pgqueue.exceptions")
    for name, value in vars(module).items():
        if inspect.isclass(value) and value.__module__ == module.__name__:
            yield f"`{name}{_signature(value)}`", " ".join((value.__doc__ or "").split())


def _signature(error: type[Exception]) -> str:
    """Return what it is raised with; "" where that is a text."""
    if "__init__" not in vars(error):
        return ""
    given = inspect.signature(error)
    words = [f"{word.name}: {word.annotation}" for word in given.parameters.values()]
    return f"({', '.join(words)})"


def _table(heads: Iterable[str], rows: Iterable[tuple[str, ...]]) -> Iterator[str]:
    heads = list(heads)
    yield f"| {' | '.join(heads)} |"
    yield "|" + "---|" * len(heads)
    for row in rows:
        yield "| " + " | ".join(cell.replace("|", "\\|").replace("\n", " ") for cell in row) + " |"


if __name__ == "__main__":
    sys.path.insert(0, str(DOCS.parent))
    os.environ["DJANGO_SETTINGS_MODULE"] = "testproject.settings"
    import django

    django.setup()
    (DOCS / "reference.md").write_text(reference())
