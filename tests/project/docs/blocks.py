"""Runs the code blocks of a page: in its order, in one module, on the test project."""

from __future__ import annotations

import configparser
import inspect
import json
import os
import re
import shlex
import subprocess
import sys
import tomllib
from ast import PyCF_ALLOW_TOP_LEVEL_AWAIT
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import SkipTest
from unittest.mock import patch

import yaml
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.test import override_settings
from markdown_it import MarkdownIt
from sybil import Document, Example
from sybil.parsers.markdown import CodeBlockParser, SkipParser

import testproject.shop
import testproject.shop.models
from django_pgqueue.tasks.limits import _SHARED
from django_pgqueue.tasks.registry import _NEW_PATHS
from django_pgqueue.tasks.schedules import _DECLARED
from testproject import MANAGE
from tests.support.databases import address_of

# What a page's blocks are a part of; its models are the shop's.
MODULE = "shop.tasks"
SETTINGS = re.compile(r"# (\w+/)?settings\.py\b")
COMMAND = re.compile(r"python manage\.py ")
# Nothing that anybody would run.
PROSE = ("text", "")
# What only Sphinx reads.
DIRECTIVES = ("{eval-rst}", "{toctree}")
# One block, and a reason of three words at least.
MARK = re.compile(r'<!-- skip: next "\S+ \S+ [^"]+" -->$')


class Page:
    """A page whose blocks run one after the other."""

    def __init__(self, path: Path, folder: Path) -> None:
        self.path = path
        self.folder = folder
        self.module = ModuleType(MODULE)
        self.module.__package__ = "shop"
        self._left = ExitStack()

    def run(self) -> list[str]:
        """Run every block, and return why some were left out; raise what the first failing one raises."""
        names = {"shop": testproject.shop, "shop.models": testproject.shop.models, MODULE: self.module}
        hidden = {name: sys.modules.get(name) for name in names}
        sys.modules.update(names)
        skipped = []
        try:
            with self._left:
                for known in (_DECLARED, _SHARED, _NEW_PATHS):  # what its tasks declare ends with the page
                    self._left.enter_context(patch.dict(known))
                for example in self._document().examples():
                    try:
                        example.evaluate()
                    except SkipTest as reason:
                        skipped.append(str(reason))
        finally:
            for name, module in hidden.items():
                if module is None:
                    del sys.modules[name]
                else:
                    sys.modules[name] = module
        return skipped

    def _document(self) -> Document:
        parsers = [CodeBlockParser(language, evaluator) for language, evaluator in self.evaluators.items()]
        return Document.parse(str(self.path), SkipParser(), *parsers)

    @property
    def evaluators(self) -> dict[str, Callable[[Example], None]]:
        """What runs a block, by its language."""
        return {
            "python": self._python,
            "sh": self._shell,
            "sql": _sql,
            "yaml": lambda example: _parsed(list(yaml.safe_load_all(example.parsed))),
            "json": lambda example: _parsed(json.loads(example.parsed)),
            "toml": lambda example: _parsed(tomllib.loads(example.parsed)),
            "ini": _ini,
            "dockerfile": lambda example: _parsed(re.findall(r"^FROM \S+$", example.parsed, re.MULTILINE)),
        }

    def _python(self, example: Example) -> None:
        """Run it as a part of the page's module, or as the end of the project's settings."""
        if SETTINGS.match(example.parsed):
            self._settings(example)
        else:
            _run(example, vars(self.module))

    def _settings(self, example: Example) -> None:
        """Let these settings hold for the rest of the page, and ask Django's checks about them."""
        before = {name: getattr(settings, name) for name in dir(settings) if name.isupper()}
        names: dict[str, Any] = dict(before)
        _run(example, names)
        changed = {
            name: value for name, value in names.items() if name.isupper() and value is not before.get(name)
        }
        apps = changed.pop("INSTALLED_APPS", [])  # `...` stands for those that are there
        assert {app for app in apps if app is not ...} <= set(settings.INSTALLED_APPS), apps
        self._left.enter_context(override_settings(**changed))
        call_command("check", fail_level="WARNING", verbosity=0)

    def _shell(self, example: Example) -> None:
        """Run `python manage.py` here, on the test database; anything else in a real shell."""
        lines = [line for line in _lines(example.parsed) if line]
        if all(COMMAND.match(line) for line in lines):
            for line in lines:
                _manage(shlex.split(line, comments=True)[2:])
        else:
            self._bash(example)

    def _bash(self, example: Example) -> None:
        link = self.folder / "manage.py"
        if not link.exists():
            link.symlink_to(MANAGE)
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", example.parsed],
            cwd=self.folder,
            env={
                **os.environ,
                "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
                "PYTHONPATH": str(MANAGE.parent),
                "PGQUEUE_DATABASE_URL": address_of(connection.settings_dict["NAME"]),
            },
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=100,
        )
        assert done.returncode == 0, done.stdout


def overlooked(text: str) -> list[str]:
    """Return the blocks of a page that nothing here would run and that are no prose, and marks that do not fit."""
    runs = Page(Path(), Path()).evaluators.keys()
    lines = text.splitlines()
    found, mark = [], ""
    for token in MarkdownIt().parse(text):
        where = f"line {token.map[0] + 1}: " if token.map else ""
        if token.type == "code_block":
            found.append(f"{where}indented code")
        elif token.type == "fence":
            is_plain = lines[token.map[0]].strip() == f"```{token.info}"  # type: ignore[index]
            if not is_plain or token.info not in {*runs, *PROSE, *DIRECTIVES}:
                found.append(f"{where}{lines[token.map[0]].strip()}")  # type: ignore[index]
            elif mark and token.info not in runs:
                found.append(f"{where}the mark above is for the next block that runs")
            mark = ""
        elif token.type == "html_block" and re.match(r"<!--+\s*;?\s*skip", token.content):
            mark = token.content
            if not MARK.match(mark):
                found.append(f"{where}{mark.strip()}")
        elif mark and token.map:
            found.append(f"{where}a mark with no block below it")
            mark = ""
    return found


def _run(example: Example, names: dict[str, Any]) -> None:
    source = "\n" * (example.line + example.parsed.line_offset) + example.parsed
    code = compile(source, example.path, "exec", flags=PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    result = eval(code, names)
    if inspect.iscoroutine(result):

        async def awaited() -> None:
            await result

        async_to_sync(awaited)()


def _lines(script: str) -> list[str]:
    whole = script.replace("\\\n", " ").splitlines()
    return [line.strip() for line in whole if not line.lstrip().startswith("#")]


def _manage(words: list[str]) -> None:
    """Run a command; a worker that would stay leaves when nothing is due."""
    if words[0] in ("runworker", "pgqueue_worker") and not {"--batch", "--max-tasks"} & set(words):
        words = [*words, "--batch"]
    with override_settings(SILENCED_SYSTEM_CHECKS=["mail.E001"]):  # of Django 6.1: tests catch all mails
        call_command(*words)


def _sql(example: Example) -> None:
    with connection.cursor() as cursor:
        cursor.execute(example.parsed)


def _ini(example: Example) -> None:
    parser = configparser.ConfigParser(strict=False, interpolation=None)
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    parser.read_string(example.parsed)
    _parsed(parser.sections())


def _parsed(value: object) -> None:
    assert value
