"""`Worker`, which `runworker` creates to start, supervise and stop the pool and the worker's threads.

Jobs are claimed on the thread of `worker.loop` and run in the pool. The heartbeat, maintenance, the reporter,
the probes and the watchdog have their own threads. The thread that calls `Worker.run()` only supervises: it
handles OS signals, closes stuck connections, and enforces the limits on memory and abandoned threads.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

from django.db import connections

from ..db.sessions import guarding
from ..jobs.lease import Holding
from ..log import about, logger, shown
from ..signals import SENT_BY
from .cleanup import IDLE_CONNECTIONS
from .executor import Execution
from .heartbeat import Heartbeat
from .leases import Registry
from .loop import WorkerLoop
from .maintenance import Housekeeper, chores
from .options import PoolKind, WorkerSettings
from .os_signals import OsSignals
from .pools.base import Pool
from .pools.processes import ProcessPool
from .pools.spawn import ChildSettings, Wear, memory
from .pools.threads import ThreadPool
from .probes import Window
from .reporter import Announcer
from .service import Service
from .watchdog import Pulse

EXIT_OK = 0
EXIT_BROKEN = 1
WATCH_SECONDS = 1.0
LAST_WORDS_SECONDS = 5.0
LAST_JOBS_SECONDS = 0.2
# As many as there are slots, but at least so many.
FEWEST_LOST_THREADS = 10
MEMORY_CHECK_SECONDS = 2.0
# Warn if the worker reaches --max-memory sooner than this, because it would spend much of its time restarting.
EARLY_RECYCLE_SECONDS = 60.0


class Worker:
    """One worker process. `run` blocks until the worker has stopped and returns its exit code."""

    def __init__(self, settings: WorkerSettings) -> None:
        self.settings = settings
        self._stopping = threading.Event()
        self._loop_service = Service(
            "loop", name=settings.name("loop"), using=settings.using, lease=settings.lease, keeps=True
        )
        self._registry = Registry(self._loop_service.woken)
        self._execution = Execution(settings.options, on_options=self._note_options)
        self._pool, self._announcer = self._create_pool_and_announcer()
        self._loop = WorkerLoop(
            settings,
            service=self._loop_service,
            registry=self._registry,
            pool=self._pool,
            execution=self._execution,
            announcer=self._announcer,
            stopping=self._stopping,
            wake_maintenance=lambda state: self._housekeeper.hurry(state),
        )
        self._heartbeat = Heartbeat(
            using=settings.using,
            name=settings.name("heartbeat"),
            lease=settings.lease,
            beat_seconds=settings.beat.total_seconds(),
            holdings=self._registry.holdings,
            row=self._row,
            on_cancelled=self._loop.listener.cancelled,
            on_drain=self.stop,
            margins=self._registry.counting.renewals,
        )
        self._housekeeper = Housekeeper(
            using=settings.using,
            name=settings.name("maintenance"),
            lease=settings.lease,
            turns=chores(
                settings,
                held=self._registry.keys,
                counting=self._registry.counting,
                hint=self._loop.listener.jobs,
                has_room=self._loop.listener.room,
            ),
        )
        self._window = Window(
            settings,
            loop=self._loop_service,
            is_stopping=self._stopping.is_set,
            counting=self._registry.counting,
            free=lambda: self._pool.free,
        )
        self._pulse = Pulse(worker=settings.id, lease=settings.lease, holdings=self._registry.holdings)
        self._growth = Growth(settings.max_memory if settings.pool == PoolKind.THREADS else None)
        self._is_shut: str | None = None  # a port that is taken, say
        self._is_broken = False  # written by a thread that broke, read by the main one at the end

    def run(self, *, watched: bool = False, begun: Callable[[], object] = lambda: None) -> int:
        """Work until stopped. The first SIGTERM or SIGINT drains; a second one leaves at once.

        `watched`: a process beside this one ends it if a job holds the interpreter; for a process of the worker's own.
        `begun` is called once signals are heard: whoever is told then may send one.
        """
        settings = self.settings
        if (problem := self._window.open()) is not None:
            self._is_shut = problem
            return EXIT_BROKEN
        slots = settings.concurrency if settings.pool == PoolKind.THREADS else 1
        sessions = guarding(lease=settings.lease, name=settings.name("job"), slots=slots)
        reuse = IDLE_CONNECTIONS.reusing(
            name=settings.name("job"), slots=slots, enabled=settings.options.reuse_connections
        )
        with OsSignals() as os_signals, sessions, reuse:
            begun()
            self._window.start(self._guard)
            over = threading.Event()
            if watched:
                self._pulse.start(lambda run: lambda: self._guard("watchdog", run))
            beside: list[Heartbeat | Housekeeper | Announcer]
            beside = [self._heartbeat, self._housekeeper, self._announcer]
            for each in beside:
                each.service.start(self._beside_the_loop(each.service.role, each.run))
            self._loop_service.start(lambda: self._run_loop(over, os_signals))
            self._pool.start()
            self._watch(over, os_signals)
            self._join([self._loop_service], os_signals)  # it pokes the signals once more
            self._heartbeat.stop()
            self._housekeeper.stop()
            self._join([self._heartbeat.service, self._housekeeper.service], os_signals)
            self._window.stop()
            self._announcer.stop()  # after these, whose signals it sends
            self._pool.stop(timeout=LAST_JOBS_SECONDS)
            self._join([self._announcer.service, *self._window.services], os_signals)
            if not self.has_stragglers:  # one might hold the interpreter now; the caller leaves at once then
                self._pulse.stop()
                self._join([self._pulse.service], os_signals)
        return EXIT_BROKEN if self._is_broken or self.fatal else EXIT_OK

    def stop(self) -> None:
        """Ask the worker to stop: claim nothing more, drain, give back the rest."""
        self._loop.stop()

    @property
    def fatal(self) -> str | None:
        """Why the worker could not start, for the person who started it."""
        return self._is_shut or self._loop.fatal

    @property
    def has_stragglers(self) -> bool:
        """Whether a job is still running in a thread although its lease was given back."""
        return self._pool.is_busy

    @property
    def urls(self) -> list[str]:
        """Where it answers; for whoever is told that it has begun."""
        return self._window.urls

    def _create_pool_and_announcer(self) -> tuple[Pool, Announcer]:
        """Create the pool that `--pool` selects. In a process pool, children send the signals for finished jobs."""
        settings = self.settings
        name = settings.name("reporter")
        if settings.pool != PoolKind.PROCESSES:
            return ThreadPool(
                settings.concurrency,
                execution=self._execution,
                ended=self._registry.end,
                name=settings.name("job"),
                guard=self._guard,
            ), Announcer(name=name)
        children = ProcessPool(
            settings.concurrency,
            child=ChildSettings(
                using=settings.using,
                backend=settings.backend,
                name=settings.name("job"),
                lease=settings.lease,
                names={alias: str(connections.settings[alias]["NAME"]) for alias in connections},
                shown=shown(),
            ),
            execution=self._execution,
            ended=self._registry.end,
            on_options=self._note_options,
            wake=self._loop_service.woken.set,
            wear=Wear(memory=settings.max_memory, tasks=settings.max_tasks_per_child),
            guard=self._guard,
        )
        return children, Announcer(name=name, hand_over=children.announce)

    def _run_loop(self, over: threading.Event, os_signals: OsSignals) -> None:
        SENT_BY.set(self._announcer.send)
        try:
            self._guard("loop", self._loop.run)
        finally:
            self._loop.first_iteration_done.set()
            over.set()
            os_signals.poke()  # no other thread does: one that outlives `run` would write into a pipe that is closed

    def _beside_the_loop(self, role: str, run: Callable[[], None]) -> Callable[[], None]:
        """Return the body of a thread that begins once the loop has tried the database, and said what is wrong."""

        def body() -> None:
            SENT_BY.set(None if role == "reporter" else self._announcer.send)
            self._loop.first_iteration_done.wait()
            if not self.fatal:
                self._guard(role, run)

        return body

    def _guard(self, role: str, run: Callable[[], None]) -> None:
        try:
            run()
        except BaseException:
            logger.critical(
                "The %s thread of the worker broke; the worker stops, with exit code 1",
                role,
                exc_info=True,
                extra=about("worker_crashed"),
            )
            self._is_broken = True
            self.stop()

    def _watch(self, over: threading.Event, os_signals: OsSignals) -> None:
        asked = False
        while not over.is_set():
            patience = self._heartbeat.patience
            os_signals.wait(min(patience / 4, WATCH_SECONDS))
            if os_signals.has_come and not asked:
                asked = True
                os_signals.let_echo_pass()
                self.stop()  # first: nobody may read the log, and then its write does not return
                logger.info(
                    "Stopping: no new jobs, at most %s for running ones; a second signal leaves at once",
                    self.settings.shutdown_timeout,
                    extra=about("stopping"),
                )
            self._heed_second(os_signals)
            self._leave_if_threads_are_lost()
            if self._growth.is_enough(jobs=self._loop.claimed):
                self._loop.retire()
            self._loop.cut_if_stuck()
            self._heartbeat.service.cut_if_stuck(patience)
            self._housekeeper.service.cut_if_stuck()
            for holding in self._registry.holdings():
                holding.look_if_stuck()
                if holding.is_found_ended:
                    self._loop_service.woken.set()

    def _leave_if_threads_are_lost(self) -> None:
        """Drain and fail once too many jobs that were given up keep their threads, which end with the process only."""
        lost = self._pool.tend_lost()
        most = max(FEWEST_LOST_THREADS, self.settings.concurrency)
        if len(lost) >= most and not self._is_broken:
            logger.error(
                "%s threads are lost to jobs that were given up and never came back (%s): "
                "leaving with exit code %s, for a new worker to take over",
                *(len(lost), ", ".join(sorted(set(lost))), EXIT_BROKEN),
                extra=about("threads_lost"),
            )
            self._is_broken = True
            self.stop()

    def _join(self, services: list[Service], os_signals: OsSignals) -> None:
        """Wait for the last words of the threads, which a frozen database session could hold up."""
        deadline = time.monotonic() + LAST_WORDS_SECONDS
        for thread in [service.thread for service in services if service.thread is not None]:
            while thread.is_alive() and time.monotonic() < deadline:
                thread.join(0.1)
                self._heed_second(os_signals)

    def _heed_second(self, os_signals: OsSignals) -> None:
        if os_signals.count > 1 and os_signals.last is not None:
            logger.warning(
                "A second signal: leaving at once; jobs that run again once their leases expire: %s",
                len(self._registry),
                extra=about("worker_force_quit"),
            )
            logging.shutdown()
            os._exit(128 + os_signals.last)

    def _note_options(self, holding: Holding) -> None:
        if holding.lease.duration != self.settings.lease:
            self._pulse.nudge()
            self._heartbeat.nudge()
        if holding.run.timeout is not None:
            self._loop_service.woken.set()  # it looks after the time limit from now on

    def _row(self) -> dict[str, Any]:
        return {
            "id": self.settings.id,
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "queues": list(self.settings.queues) if self.settings.queues is not None else ["*"],
            "excluded": sorted(self.settings.excluded),
            "concurrency": self.settings.concurrency,
            "running": len(self._registry),
            "draining": self._stopping.is_set(),
        }


class Growth:
    """Looks now and then at the memory of this process; never at a job's expense."""

    def __init__(self, most: int | None) -> None:
        self._wear = Wear(memory=most)
        self._born_at = self._looked_at = time.monotonic()
        self._is_over = most is None

    def is_enough(self, *, jobs: int) -> bool:
        """Return, once, that the process is to be replaced after `jobs` jobs, and say so in the log."""
        now = time.monotonic()
        if self._is_over or now - self._looked_at < MEMORY_CHECK_SECONDS:
            return False
        self._looked_at = now
        why = self._wear.of(memory=memory(), tasks=jobs)
        if why is None:
            return False
        self._is_over = True
        lived = now - self._born_at
        is_early = lived < EARLY_RECYCLE_SECONDS
        (logger.warning if is_early else logger.info)(
            "Leaving for a new worker to take over, with exit code 0, after the running jobs: %s%s",
            *(why, f"; it came to that in {lived:.0f} s: raise it" if is_early else ""),
            extra=about("recycled"),
        )
        return True
