"""Prints a scenario's steps as they happen and records them for the evidence file."""

import json
import re
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import IO, Any

WIDTH = 108
INDENT = "    "


@dataclass(slots=True, kw_only=True)
class ScenarioLog:
    """The results of one scenario. `steps` is reproducible; `figures`, `seconds` and `logs` vary by run."""

    name: str
    title: str
    group: str
    verdict: str = "passed"
    reason: str = ""
    steps: list[dict[str, Any]] = field(default_factory=list)
    step_seconds: list[float] = field(default_factory=list)
    figures: dict[str, Any] = field(default_factory=dict)
    logs: dict[str, str] = field(default_factory=dict)
    seconds: float = 0.0


class Recorder:
    """Prints and records one scenario's steps. `names` maps run-specific strings to placeholders."""

    def __init__(self, log: ScenarioLog, out: IO[str], *, pause: Callable[[], None] | None = None) -> None:
        self.log = log
        self.names: dict[str, str] = {}
        self._out = out
        self._pause = pause
        self._began = time.monotonic()

    def announce_statement(self, session: str, statement: str) -> None:
        """Show a statement before it runs; with --step, wait for a key."""
        self._show(f"{session}> {collapse_whitespace(statement)}")
        if self._pause:
            self._pause()

    def statement(self, session: str, statement: str, reply: object) -> None:
        """Record an SQL statement and its result."""
        self._show(f"{INDENT}= {_format_reply(reply)}")
        self._record_step(kind="statement", session=session, text=collapse_whitespace(statement), reply=reply)

    def call(self, text: str, reply: object) -> None:
        """Record a call to django_pgqueue and its return value."""
        self._show(f"  {text}")
        self._show(f"{INDENT}= {_format_reply(reply)}")
        self._record_step(kind="call", text=text, reply=reply)

    def event(self, text: str) -> None:
        """Record an action on a process, connection or server, or an awaited condition."""
        self._show(f"* {text}")
        self._record_step(kind="event", text=text)

    def check(self, text: str, holds: bool, seen: object = None) -> bool:
        """Record an assertion. A false assertion fails the scenario without stopping it."""
        self._show(
            f"{'  ok: ' if holds else '  FAILED: '}{text}"
            + ("" if holds else f"; got: {_format_reply(seen)}")
        )
        step: dict[str, Any] = {"kind": "assertion", "text": text, "holds": holds}
        self._record_step(**step, **({} if holds else {"seen": seen}))
        if not holds:
            self.log.verdict = "failed"
        return holds

    def measurement(self, name: str, value: object) -> None:
        """Record a measurement that varies between runs."""
        self._show(f"  {name}: {value}")
        self.log.figures[name] = value

    def note(self, text: str) -> None:
        """Print text without adding it to the evidence."""
        self._show(text)

    def _record_step(self, **step: Any) -> None:
        self.log.steps.append(json.loads(self.normalize(json.dumps(step, default=str))))
        now = time.monotonic()
        self.log.step_seconds.append(round(now - self._began, 4))
        self._began = now

    def normalize(self, text: str) -> str:
        """Replace timestamps, worker ID suffixes and the strings in `names`, so that runs are comparable."""
        for original, replacement in self.names.items():
            text = text.replace(original, replacement)
        for pattern, replacement in _VOLATILE:
            text = pattern.sub(replacement, text)
        return text

    def _show(self, text: str) -> None:
        for line in text.splitlines():
            for part in _wrap_line(line):
                self._out.write(f"  {part}\n")
        self._out.flush()


_VOLATILE: Iterable[tuple[re.Pattern[str], str]] = (
    (re.compile(r"\d{4}-\d\d-\d\d[ T]\d\d:\d\d:\d\d(\.\d+)?([+-]\d\d:?\d\d|Z)?"), "<time>"),
    (re.compile(r"\b(worker-\w+?)-[0-9a-f]{8}\b"), r"\1"),
)


def collapse_whitespace(statement: str) -> str:
    """Put a statement on one line."""
    return " ".join(statement.split())


def _format_reply(reply: object) -> str:
    text = reply if isinstance(reply, str) else json.dumps(reply, default=str, ensure_ascii=False)
    return text if len(text) <= 300 else f"{text[:300]}…"


def _wrap_line(text: str) -> Iterable[str]:
    while len(text) > WIDTH:
        cut = text.rfind(" ", 20, WIDTH)
        cut = cut if cut > 0 else WIDTH
        yield text[:cut]
        text = f"{INDENT}{text[cut:].lstrip()}"
    yield text
