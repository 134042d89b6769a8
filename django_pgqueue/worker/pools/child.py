"""The code that runs in a child of the process pool. `spawn` calls `main()` after setting up Django.

The main thread runs jobs and signal receivers in order, and records each job's start in shared memory. A
listener thread reads the parent's messages, queues work for the main thread, updates the state of leases and
reports progress. The listener adds jobs to `Child._held` and the main thread removes them. Both threads send
messages under `Child._speaking`.
"""

from __future__ import annotations

import os
import queue
import signal
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from django.db import connections

from ...conf import raw_options, read_options
from ...db.sessions import guarding
from ...exceptions import JobCrashed, JobTimeout
from ...jobs.lease import Holding, Key, Lease
from ...jobs.outcomes import Ending, Settled
from ...jobs.progress import Progress
from ...jobs.rejections import RECORDED
from ...jobs.reporting import is_start_heard, tell_settled
from ...retry import strip_policy_callables
from ..cleanup import IDLE_CONNECTIONS
from ..executor import JobExecutor
from ..os_signals import ignore_signal, get_handled_signals
from .base import Bench
from .ipc import Announce, Completed, News, OwnOptions, Progressed, Result, Returned, Run, Unknown, Word
from .spawn import ChildSettings, Line, Tally

WATCH_SECONDS = 1.0
DEATHS = (JobTimeout, JobCrashed)  # of which the parent tells


def main(line: Line, tally: Tally, settings: ChildSettings) -> None:
    """Run jobs in a child process until the parent stops it or exits."""
    for number in get_handled_signals():
        signal.signal(number, ignore_signal)
    for alias, name in settings.names.items():
        connections[alias].settings_dict["NAME"] = name
    options = read_options(settings.backend, raw_options(settings.backend))
    reuse = IDLE_CONNECTIONS.reusing(name=settings.name, enabled=options.reuse_connections)
    with guarding(lease=settings.lease, name=settings.name), reuse:
        _or_die(Child(line, tally, settings).serve)


class Child:
    """The threads of a child process: the main one runs jobs, another reads what the parent says.

    If either breaks, the process ends: a child that is deaf, or runs nothing more, would keep its job's lease.
    """

    def __init__(self, line: Line, tally: Tally, settings: ChildSettings) -> None:
        self._line = line
        self._tally = tally
        self._speaking = threading.Lock()
        self._is_silent = False  # since the last job began
        self._pid = os.getpid()
        self._using = settings.using
        self._stopping = threading.Event()
        self._held: dict[Key, Holding] = {}  # written by both threads, read by the one that hears
        self._told: Progress | None = None  # the last that the parent was told; written while speaking
        # Jobs that were given together, with the message that gave them, and ends to tell of; None is the last.
        self._todo: queue.SimpleQueue[tuple[list[Holding], Run] | Settled | None] = queue.SimpleQueue()
        options = read_options(settings.backend, raw_options(settings.backend))
        self._execution = JobExecutor(options, on_options=self._tell_options, on_unknown=self._tell_unknown)
        self._bench = Bench(self._execution, name=settings.name)

    def serve(self) -> None:
        """Run jobs until the parent sends STOP."""
        threading.Thread(target=_or_die, args=(self._listen,), name="pgqueue-parent", daemon=True).start()
        self._say(Word.READY)
        while (item := self._todo.get()) is not None:
            if isinstance(item, Settled):
                tell_settled(item)
                self._bench.clean()
            else:
                self._run_all(*item)
        self._bench.close()

    def _run_all(self, holdings: list[Holding], given: Run) -> None:
        self._execution.should_report_start = is_start_heard()
        for place, holding in enumerate(holdings, given.place):
            if self._may_begin(holding, place, given.begin_by):
                self._run(holding)
        if self._is_silent:
            self._say(Word.READY)

    def _may_begin(self, holding: Holding, place: int, begin_by: float) -> bool:
        """Return whether the job is still this process's to begin; if not, say so, unless the parent knows.

        Compared again after it is noted: a parent that looks after that time and finds nothing noted may give it away,
        as may one that has asked it back a moment ago.
        """
        tally, key = self._tally, holding.lease.key
        is_known = place <= tally.asked_back
        if not is_known and time.monotonic() <= begin_by:
            tally.begin()
            if place > tally.asked_back and time.monotonic() <= begin_by:
                return True
            tally.take_back()
        if self._held.get(key) is holding:  # and not one that was given since
            del self._held[key]
        if not is_known:
            self._say(Returned(key=key, begin_by=begin_by))
        return False

    def _run(self, holding: Holding) -> None:
        self._is_silent = True
        ending, seconds = self._bench.run(holding)
        self._held.pop(holding.lease.key, None)
        is_just_done = ending == Ending.done(holding.lease, seconds=seconds) and holding.run.progress is None
        is_quiet = self._is_silent and self._bench.flaw is None and not RECORDED.counts()
        if is_just_done and is_quiet and self._tally.end(seconds):
            return
        self._tell_progress(holding)
        self._say(Result.of(holding.lease.key, ending, seconds, RECORDED.take()))
        if self._bench.flaw is not None:  # what it has not begun, another child will
            raise self._bench.flaw

    def _say(self, message: Any) -> None:
        with self._speaking:
            self._is_silent = False
            self._line.say(message)

    def _tell_progress(self, holding: Holding) -> None:
        """Tell the parent how far a job is, if it has said so since the last time: its own thread at the end, too."""
        if holding.run.progress is self._told:
            return
        with self._speaking:
            said = holding.run.progress
            if said is not None and said is not self._told:
                self._line.say(Progressed(key=holding.lease.key, progress=said))
                self._told = said

    def _listen(self) -> None:
        with suppress(EOFError):
            while True:
                if self._line.wait(WATCH_SECONDS):
                    for message in self._line.take():
                        self._heed(message)
                self._tally.weigh()
                for holding in list(self._held.values()):
                    holding.look_if_stuck()
                    self._tell_progress(holding)
        os._exit(1)  # the parent is gone: the leases will tell

    def _heed(self, message: Any) -> None:
        match message:
            case Run():
                self._todo.put(([self._hold(lease, message.sent_at) for lease in message.leases], message))
            case News():
                self._note(message)
            case Announce():
                self._todo.put(message.settled)
            case Word.STOP:
                self._todo.put(None)
            case _:
                raise TypeError(f"{message!r:.200} is no message to a child process")

    def _hold(self, lease: Lease, sent_at: float) -> Holding:
        holding = Holding(lease, sent_at=sent_at, stopping=self._stopping, using=self._using)
        holding.on_completed = self._tell_completed
        self._held[lease.key] = holding
        return holding

    def _tell_completed(self, holding: Holding) -> None:
        if os.getpid() == self._pid:
            with suppress(OSError):  # the parent is gone
                run = holding.run
                self._say(Completed(key=holding.lease.key, result=run.result, finished_at=run.finished_at))

    def _note(self, news: News) -> None:
        if news.stopping:
            self._stopping.set()
        holding = self._held.get(news.key)
        if holding is not None:
            holding.trust.deadline = news.deadline
            holding.trust.lost = news.lost
            holding.trust.cancel_requested = news.cancel_requested

    def _tell_options(self, holding: Holding) -> None:
        lease = holding.lease
        self._say(
            OwnOptions(
                key=lease.key,
                since=time.monotonic(),
                duration=lease.duration,
                fencing=lease.fencing,
                timeout=holding.run.timeout,
                backoff=strip_policy_callables(holding.run.backoff, DEATHS),
                no_retry_on=tuple(kind for kind in DEATHS if issubclass(kind, holding.run.no_retry_on)),
            )
        )

    def _tell_unknown(self, task: str, why: str) -> None:
        self._say(Unknown(task=task, why=why))


def _or_die(body: Callable[[], None]) -> None:
    """Run the body of a thread; if it breaks, end the process with exit code 1 and the reason on stderr.

    At once: threads that a job has left would hold up an end by exception for as long as they run.
    """
    try:
        body()
    except BaseException:
        with suppress(OSError):
            os.write(2, f"A child process of the worker broke.\n{traceback.format_exc()}".encode())
        os._exit(1)
