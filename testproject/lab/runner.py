"""Runs scenarios sequentially in a temporary database and prints a summary."""

import shutil
import signal
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from types import FrameType
from typing import IO, Any

from django.db import connections

from . import tables
from .context import LabEnvironment, ScenarioContext
from .evidence import build_evidence, describe_environment, verdict, write
from .processes import migrate
from .recorder import Recorder, ScenarioLog
from .scenario import Scenario, Skip
from .scenarios import ALL
from .servers import embedded
from .target import ALIAS, get_configured_target, is_pooled, register_alias, temporary_database
from .waiting import WaitTimeout

FAILED, NOTHING_RAN, INTERRUPTED = 1, 3, 130
LOGS_SHOWN = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class LabOptions:
    """The options of a lab run.

    `embedded` is the PostgreSQL bin directory for a temporary server, "" to detect that directory, or None to
    use the server of the database alias `using`.
    """

    using: str
    scenarios: Sequence[Scenario]
    seed: int
    listen: bool = True
    embedded: str | None = None
    evidence: Path | None = None
    pause: Callable[[], None] | None = None


class UnknownScenario(ValueError):
    """Raised when a requested scenario does not exist."""


def select_scenarios(names: Sequence[str] | None) -> list[Scenario]:
    """Return the named scenarios in registration order, or the default scenarios if `names` is None."""
    if names is None:
        return [scenario for scenario in ALL if scenario.by_default]
    unknown = sorted(set(names) - {scenario.name for scenario in ALL})
    if unknown:
        raise UnknownScenario(f"unknown scenario {', '.join(unknown)}; use --list to see the names")
    return [scenario for scenario in ALL if scenario.name in names]


def run(options: LabOptions, out: IO[str]) -> int:
    """Run the scenarios, write the evidence, clean up, and return the exit code."""
    logs: list[ScenarioLog] = []
    interrupted = False
    began_at = datetime.now(UTC)
    with _interruptible() as ignore_signals, _create_environment(options) as place:
        environment, settings = describe_environment(place)
        out.write(f"PostgreSQL {environment['postgresql']}, database {place.target.name}")
        out.write(f"{', through a pooler' if place.pooled else ''}, seed {options.seed}\n")
        try:
            for scenario in options.scenarios:
                logs.append(
                    log := ScenarioLog(name=scenario.name, title=scenario.title, group=scenario.group)
                )
                _run_scenario(scenario, log, place, options, out)
        except KeyboardInterrupt:
            interrupted = True
            logs[-1].verdict, logs[-1].reason = "failed", "interrupted"
        finally:
            ignore_signals()
        if options.evidence:
            write(
                options.evidence,
                build_evidence(
                    logs,
                    place=place,
                    seed=options.seed,
                    environment=environment,
                    server_settings=settings,
                    began_at=began_at,
                    interrupted=interrupted,
                ),
            )
    _print_summary(logs, out)
    if interrupted:
        return INTERRUPTED
    if all(log.verdict == "skipped" for log in logs):
        return NOTHING_RAN
    return 0 if verdict(logs) == "passed" else FAILED


@contextmanager
def _create_environment(options: LabOptions) -> Iterator[LabEnvironment]:
    folder = Path(tempfile.mkdtemp(prefix="pgqueue-lab-"))
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        server = None if options.embedded is None else stack.enter_context(embedded(folder, options.embedded))
        target = stack.enter_context(
            temporary_database(server.target() if server else get_configured_target(options.using))
        )
        migrate(target, folder)
        with target.connect() as session:
            tables.create(session)
        stack.enter_context(register_alias(target))
        yield LabEnvironment(
            target=target, pooled=is_pooled(target), listen=options.listen, folder=folder, server=server
        )


def _run_scenario(
    scenario: Scenario, log: ScenarioLog, place: LabEnvironment, options: LabOptions, out: IO[str]
) -> None:
    out.write(f"\n== {scenario.name}: {scenario.title}\n")
    recorder = Recorder(log, out, pause=options.pause)
    recorder.names[place.target.name] = "<database>"
    recorder.names[str(place.folder)] = "<folder>"
    began = time.monotonic()
    with ScenarioContext(place, recorder, seed=options.seed) as lab:
        try:
            connections[ALIAS].close()
            with place.target.connect() as session:
                tables.empty(session)
            scenario.run(lab)
        except Skip as skip:
            log.verdict, log.reason = "skipped", str(skip)
        except KeyboardInterrupt:
            raise
        except WaitTimeout as error:
            recorder.check(str(error).partition("\n")[0], False, str(error))
        except Exception as error:
            recorder.check(f"the scenario raises no exception ({type(error).__name__})", False, str(error))
            recorder.note(traceback.format_exc())
            log.logs["traceback"] = traceback.format_exc()
        if log.verdict == "failed":
            for process in lab.processes[-LOGS_SHOWN:]:
                log.logs[process.log.stem] = process.last_lines
                recorder.note(f"--- {process.name}\n{process.last_lines}")
    log.seconds = time.monotonic() - began
    reason = f": {log.reason}" if log.reason else ""
    out.write(f"   {log.verdict}{reason} ({log.seconds:.1f} s)\n")
    out.flush()


def _print_summary(logs: Sequence[ScenarioLog], out: IO[str]) -> None:
    out.write("\n")
    for log in logs:
        held = sum(1 for step in log.steps if step.get("holds"))
        detail = log.reason if log.verdict == "skipped" else f"{held} assertions passed"
        out.write(f"{log.verdict:>8}  {log.name:<28} {log.seconds:5.1f} s  {detail}\n")
    counts = {kind: sum(log.verdict == kind for log in logs) for kind in ("passed", "failed", "skipped")}
    out.write(", ".join(f"{number} {kind}" for kind, number in counts.items()) + "\n")
    out.flush()


@contextmanager
def _interruptible() -> Iterator[Callable[[], None]]:
    """Turn SIGTERM into KeyboardInterrupt. Yield a function that ignores SIGINT and SIGTERM for cleanup."""
    signals = (signal.SIGINT, signal.SIGTERM)

    def interrupt(number: int, frame: FrameType | None) -> None:
        raise KeyboardInterrupt

    previous: dict[signal.Signals, Any] = {}

    def ignore_signals() -> None:
        for number in previous:
            signal.signal(number, signal.SIG_IGN)

    try:
        for number in signals:
            previous[number] = signal.signal(number, interrupt)
    except ValueError:  # Only the main thread can install signal handlers.
        pass
    try:
        yield ignore_signals
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
