"""Run one job repeatedly from the same state, and simulate a competing worker, for the fault assertions."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any
from unittest.mock import patch

from django.core import mail
from django.db import connections, transaction

from ...compat import Task
from ...constants import LEASE, UNFINISHED_STATES, State
from ...db.routing import queue_database
from ...jobs.claim import reclaim
from ...jobs.enqueue import Request, enqueue
from ...jobs.lease import Holding, uptime
from ...log import jobs_logger, logger
from ...models import Failure, Job
from ...operations.transitions import run_now
from ...serialization import encode_headers, normalize_arguments, encode_normalized_payload
from ...tasks.arguments import build_key
from ...tasks.base import PgTask
from ..worker import Turns
from .injection import Crash, InjectionPoint, Watch, checks_watched

# For a run that waits for what the other one holds in this process, such as a threading.Lock.
PATIENCE_SECONDS = 300.0
# Nobody else may use the session before it has ended.
END_SECONDS = 60.0

Meet = Callable[[InjectionPoint], bool]
# Of a job that fails again and again: a worker would give it more.
ROUNDS = 3
MAX_ATTEMPTS = 10
# Raw, as are those of `shown`, because a proof sends them hundreds of times and a test must not count them as its own.
_START = "pgqueue_start"
_STATE = "SELECT state FROM django_pgqueue_job WHERE id = %s"
_EXPIRE = (
    "UPDATE django_pgqueue_job SET lease_until = statement_timestamp() - interval '1 second' WHERE id = %s"
)


@contextmanager
def _silence() -> Iterator[None]:
    """Keep the log for what the test itself does: dozens of failures on purpose would hide it."""
    with patch.object(logger.logger, "disabled", True), patch.object(jobs_logger.logger, "disabled", True):
        yield


class Scene:
    """One job of a task, whose database can be set back to where it was before any run.

    `afterwards` is as a Watch has it, `state` that of the job when it was last looked for.
    """

    def __init__(
        self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], *, afterwards: bool
    ) -> None:
        self.task = task
        self.afterwards = afterwards
        self.state = ""
        self.using = queue_database()
        self._args, self._kwargs = normalize_arguments(args, kwargs)
        self._session: Any = None
        self.job_id = 0
        self._mails = len(getattr(mail, "outbox", ()))

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Enqueue the job; at the block's end nothing is left of it, nor of its runs."""
        block: Any = transaction.atomic(using=self.using)
        block._from_testcase = True  # it stands for no transaction of the task's
        with block, checks_watched(), _silence():
            try:
                self.job_id = self._enqueue()
                self._session = connections[self.using].connection
                self._session.execute(f"SAVEPOINT {_START}")
                yield
            finally:
                self._forget_mails()
                transaction.set_rollback(True, using=self.using)

    def _enqueue(self) -> int:
        """Insert one job, with its idempotency key, for all runs. It is alone: its limit would hold back no run."""
        request = Request(
            task=self.task.module_path,
            payload=encode_normalized_payload(self._args, self._kwargs),
            queue=self.task.queue_name,
            priority=0,
            max_attempts=MAX_ATTEMPTS,  # a crash is never its last attempt
            backend=self.task.backend,
            **self._own(),
        )
        if request.unique_key is not None:  # which a job of the test's own may hold
            held = (
                Job.objects.using(self.using)
                .unfinished()
                .filter(task=request.task, unique_key=request.unique_key)
            )
            held.update(unique_key=None)
        return enqueue(request, hint=False, using=self.using).job_id

    def _own(self) -> dict[str, Any]:
        """Return what the task may meet again while it runs: its unique key, if it enqueues itself, and its headers."""
        task = self.task
        if not isinstance(task, PgTask):
            return {}
        own: dict[str, Any] = {"headers": encode_headers(task.headers) if task.headers else None}
        if task.unique_key is not None:
            own["unique_key"] = build_key(task.unique_key, task, self._args, self._kwargs)
            own["unique_until_start"] = task.unique_until == "start" or None
        return own

    def set_back(self) -> None:
        """Undo all that was done since the job was enqueued, and forget the mails that Django's test runner keeps."""
        self._session.execute(f"ROLLBACK TO SAVEPOINT {_START}")
        self._forget_mails()

    def _forget_mails(self) -> None:
        del getattr(mail, "outbox", [])[self._mails :]

    @property
    def last_failure(self) -> str:
        """What the job's last failed attempt has raised, if any has."""
        failures = Failure.objects.using(self.using).filter(job_id=self.job_id).exclude(exception_class="")
        failure = failures.order_by("-id").first()
        if failure is None:
            return ""
        return f"{failure.exception_class.rpartition('.')[2]}: {failure.message.partition(chr(10))[0]}"

    def take(self, turns: Turns) -> Holding | None:
        """Claim the job, whoever has it: a lease runs out at once. None if it has ended; `state` says how."""
        ((self.state,),) = self._session.execute(_STATE, [self.job_id])
        if self.state == State.SCHEDULED:
            run_now(self.job_id, using=self.using)
        if self.state != State.RUNNING:
            return turns.claim(self.job_id) if self.state in UNFINISHED_STATES else None
        self._session.execute(_EXPIRE, [self.job_id])
        sent_at = uptime()
        (lease,) = reclaim(worker=turns.id, among=[self.job_id], lease=LEASE.default, using=self.using)
        return Holding(lease, sent_at=sent_at, stopping=turns.stopping, using=self.using)

    def attempt(self, turns: Turns, meet: Meet) -> bool:
        """Run the job once, and write its ending unless it crashes; return whether there was anything to run."""
        holding = self.take(turns)
        if holding is None:
            return False
        watch = Watch(self.task, holding, meet, afterwards=self.afterwards)
        with suppress(Crash):
            with watch.watching():
                ending = turns.run(holding)
            if not watch.has_crashed:  # the task may have caught it
                watch.end()
                if ending is not None:
                    turns.end(ending)
        return True

    def finish(self, turns: Turns, meet: Meet) -> None:
        """Run the job until it has ended, as other workers would, or fails again and again."""
        for _ in range(ROUNDS):
            if not self.attempt(turns, meet):
                return
        self.take(turns)


class Rival:
    """A worker on a thread of its own and on the test's session: of the two runs only one moves at a time.

    With `pause_at` it stops once, at the first free point from that one on, counted from 1.
    """

    def __init__(self, scene: Scene, turns: Turns, *, pause_at: int | None = None) -> None:
        self._scene = scene
        self._pause_at = pause_at
        self._met = 0
        self._session: Any = connections[scene.using].connection
        self._turns = turns
        self._thread = threading.Thread(target=self._live, name="pgqueue-rival", daemon=True)
        self._may_move = threading.Event()
        self._has_stopped = threading.Event()
        self._is_given_up = self._is_through = False
        self.error: BaseException | None = None  # what went wrong outside the task

    def move(self) -> None:
        """Let it run until it pauses or has ended the job. Raises Crash, in the first run, if there is an `error`."""
        if self._is_through:
            return
        self._has_stopped.clear()
        self._may_move.set()
        if self._thread.ident is None:
            self._thread.start()
        if not self._has_stopped.wait(PATIENCE_SECONDS):
            self.error = RuntimeError(
                f"a second run of the job has not moved for {PATIENCE_SECONDS:.0f} s. It may wait for a lock in this "
                "process that the first one holds: replace that lock in the test."
            )
        if self.error is not None:
            raise Crash

    def give_up(self) -> None:
        """End it where it is, if it has not ended."""
        self._is_given_up = True
        self._may_move.set()
        if self._thread.ident is not None:
            self._thread.join(END_SECONDS)

    def _live(self) -> None:
        using = self._scene.using
        connection: Any = connections[using]  # this thread's own
        block: Any = transaction.atomic(using=using)
        block._from_testcase = True
        connection.connection, connection.autocommit = self._session, False
        connection.in_atomic_block, connection.atomic_blocks = True, [block]
        try:
            self._scene.finish(self._turns, self._meet)
        except BaseException as error:  # for the test's own thread
            self.error = self.error or error
        finally:
            connection.connection = None  # it stays the test's
            del connections[using]
            connections.close_all()
            self._is_through = True
            self._has_stopped.set()

    def _meet(self, point: InjectionPoint) -> bool:
        self._met += 1
        if self._pause_at is None or self._met < self._pause_at or not point.can_reclaim:
            return False
        self._pause_at = None
        self._may_move.clear()
        self._has_stopped.set()
        while not self._may_move.wait(PATIENCE_SECONDS):
            pass  # the first run takes long; never must both move
        if self._is_given_up:
            raise Crash
        return True
