"""One run of a job as small named steps. The only room that runs user code, and the only one that catches all."""

from __future__ import annotations

import time
from asyncio import CancelledError
from collections.abc import Callable
from contextvars import Context
from datetime import timedelta
from functools import partial
from inspect import iscoroutinefunction
from typing import Any

from asgiref.sync import async_to_sync, sync_to_async

from ... import tracer
from ...announcing import is_start_received, tell_started
from ...carried import carried_by, has_carried
from ...compat import Task, TaskResultStatus
from ...conf import Options
from ...context import JobContext
from ...context.fence import Block, completing
from ...exceptions import JobCancelled, JobCrashed, JobTimeout, LeaseLost, Retry, Snooze, word_in
from ...faults import first_line
from ...holding import Holding
from ...journal import tell_failed
from ...log import about, logger
from ...outcomes import Ending
from ...payloads import decode_payload, encode_result, get_loggable_exception, render_exception
from ...results import result_of_lease, unchecked
from ...retry import next_delay
from ...sessions import OPENED_BY
from ...states import Fencing, Kind, State
from ...tasks import PgTask
from ...tracebacks import get_builtin_attribute
from .finding import Finder, Unfound
from .giving_way import found_no_session, given_way, put_off_unopened
from .kept import IDLE_CONNECTIONS, enable_reuse
from .unknown import UnknownTasks, put_off, say_why
from .unwinding import unwind


class Execution:
    """Runs jobs and says how each shall end. Shared by the threads of a pool; keeps no state of a job.

    `on_options` is called once the task's own options hold for a job, `on_unknown` with each task that is not known
    here, and why.
    """

    def __init__(
        self,
        options: Options,
        *,
        on_options: Callable[[Holding], object],
        on_unknown: Callable[[str, str], object] | None = None,
    ) -> None:
        self.unknown = UnknownTasks()
        self._on_unknown = on_unknown or self.unknown.note
        self._options = options
        self._on_options = on_options
        self._finder = Finder(options, on_options=on_options)
        self._async: dict[str, bool] = {}
        # Reusing a connection costs an async job a thread, so it is skipped for tasks whose jobs have never connected.
        self._uses_database: dict[str, bool] = {}
        # The functions of tasks whose jobs need nothing but a call, by path.
        self._functions: dict[str, Callable[..., Any]] = {}
        # Whether anybody hears that an attempt begins; None: not known, and asked for each. The loop asks for a batch.
        self.is_start_heard: bool | None = None

    def run(self, holding: Holding) -> Ending | None:
        """Run the job of a lease in a context of its own, and return its ending. Raises nothing.

        None if a fenced write of the job was refused: that refusal is on record, and there is nothing to end.

        Language, time zone and every context variable that the job sets end with the context.
        """
        return Context().run(self._run, holding)

    def _run(self, holding: Holding) -> Ending | None:
        if holding.trust.cancel_requested or not holding.may_start:
            return Ending.released(holding.lease)
        if holding.has_expired:
            return Ending.expired(holding.lease)
        if tracer.installed is not None:
            return tracer.installed.run(self._attempt, holding)
        return self._attempt(holding)

    def _attempt(self, holding: Holding) -> Ending | None:
        lease = holding.lease
        try:
            function = None if self.is_start_heard is not False else self._functions.get(lease.task)
            if function is not None and not has_carried(lease.payload):
                OPENED_BY.set(holding.sessions)
                run = holding.run
                run.started = time.monotonic()
                args, kwargs = decode_payload(lease.payload)
                value = function(*args, **kwargs)
                if value is None and not run.completed:
                    return Ending(lease, time.monotonic() - run.started)
                return _done(holding, value)
            task = self._begin(holding)
            return _done(holding, _call(task, holding))
        except BaseException as error:  # SystemExit and CancelledError end the job, not the worker
            ending = self._after(error, holding)
            unwind(error)
            return ending

    def is_known_as_async(self, holding: Holding) -> bool:
        """Return whether the job's task was found to be a coroutine function before."""
        return self._async.get(holding.lease.task, False)

    def is_async(self, holding: Holding) -> bool:
        """Return whether the job's task is a coroutine function; not, if it cannot even be found."""
        known = self._async.get(holding.lease.task)
        if known is not None:
            return known
        try:
            found = iscoroutinefunction(self._finder.find(holding).func)
        except BaseException:  # whatever the module raises when imported: `run` meets and records it
            return False
        self._async[holding.lease.task] = found
        return found

    async def arun(self, holding: Holding) -> Ending | None:
        """Do as `run` for a coroutine function, on the running event loop."""
        if not holding.may_start:
            return Ending.released(holding.lease)
        if holding.has_expired:
            return Ending.expired(holding.lease)
        if tracer.installed is not None:
            return await tracer.installed.arun(self._aattempt, holding)
        return await self._aattempt(holding)

    async def _aattempt(self, holding: Holding) -> Ending | None:
        try:
            if IDLE_CONNECTIONS.is_enabled and self._uses_database.get(holding.lease.task, True):
                await sync_to_async(enable_reuse)(holding.sessions)
            # A receiver may use the database, which Django refuses on an event loop.
            if is_start_received():
                task = await sync_to_async(self._begin)(holding)
            else:
                task = self._begin(holding)
            return _done(holding, await _acall(task, holding))
        except BaseException as error:
            return self._after(error, holding)
        finally:
            if holding.sessions is not None and not holding.sessions.is_unopened:
                self._uses_database[holding.lease.task] = True
            else:
                self._uses_database.setdefault(holding.lease.task, False)

    def _begin(self, holding: Holding) -> Task:
        OPENED_BY.set(holding.sessions)
        task = self._finder.find(holding)
        self._heed(holding, task)
        if self.is_start_heard is not False:
            tell_started(holding.lease, task)
        if not (task.takes_context or _is_transactional(task) or self._functions.get(holding.lease.task)):
            self._note_function(holding, task)
        return task

    def _note_function(self, holding: Holding, task: Task) -> None:
        """Remember the function of a task that has no options which a job would have to heed."""
        run, lease = holding.run, holding.lease
        has_options = run.timeout or run.retry or run.no_retry or lease.is_strict
        is_called = type(task).call is Task.call and not iscoroutinefunction(task.func)
        if is_called and not has_options and getattr(task, "lease", None) is None:
            self._functions[lease.task] = task.func

    def _after(self, error: BaseException, holding: Holding) -> Ending | None:
        """Return the outcome of an attempt that raised `error`, and log it if the failure is permanent."""
        lease = holding.lease
        if holding.run.completed:  # The job has already committed its completion.
            text = render_exception(error)
            logger.warning(
                "Job %s (%s): done, and then raised %s: %s",
                *(lease.job_id, lease.task, text.exception_class.rpartition(".")[2], first_line(error)),
                exc_info=get_loggable_exception(error, text),
                extra=about("raised_after_completion", lease),
            )
            return Ending.of_itself(holding)
        try:
            ending = self._classify(word_in(error), holding)
        # Any attribute access on the exception, even isinstance(), can run the job's code.
        except BaseException:
            ending = None if holding.fate.abandoned else self._build_failure(error, holding, Kind.ERROR)
        if ending is None or ending.state != State.FAILED or holding.may_be_lost or holding.fate.ended:
            return ending  # Logged after the outcome is saved.
        # Logged here, where the context that the job gave to a tool like Sentry still applies.
        tell_failed(ending)
        return ending._replace(is_told=True)

    def _classify(self, error: BaseException, holding: Holding) -> Ending | None:
        """Return the outcome for `error`, or None if there is no outcome to save."""
        lease = holding.lease
        if isinstance(error, LeaseLost) and error.verdict and error.job_id == lease.job_id:
            return None  # refused and recorded
        if holding.fate.abandoned:
            return None  # timed out: its ending is already on its way
        if found_no_session(error, holding):
            return put_off_unopened(error, lease)
        if isinstance(error, Unfound):
            why = say_why(error.cause)
            self._on_unknown(lease.task, why)
            grace = self._options.unknown_task_grace
            if ending := put_off(lease, why, grace=grace, using=holding.using):
                return ending
            error, holding.run.no_retry = error.cause, (BaseException,)
        return self._ending_of(error, holding)

    def timed_out(self, holding: Holding) -> Ending:
        """Return the ending of a job that has run for longer than its timeout; it may have completed itself before."""
        if holding.run.completed:
            logger.warning(
                "Job %s (%s): completed, and given up: it ran on for longer than its timeout of %g s",
                *(holding.lease.job_id, holding.lease.task, holding.run.timeout),
                extra=about("timed_out_after_completion", holding.lease),
            )
            return Ending.of_itself(holding)
        error = JobTimeout(f"the job ran for longer than its timeout of {holding.run.timeout:g} s")
        return self._ending_of(error, holding)

    def crashed(self, holding: Holding, how: str) -> Ending:
        """Return the ending of a job whose process died; `how` is for its record."""
        return self._ending_of(JobCrashed(how), holding)

    def _heed(self, holding: Holding, task: Task) -> None:
        """Let the task's own options hold for this job; the next heartbeat writes the lease."""
        lease, run = holding.lease, holding.run
        duration, fencing, timeout = lease.duration, self._options.fencing, self._options.timeout
        if isinstance(task, PgTask):
            own = carried_by(lease.payload)  # empty for almost every job
            options: Any = unchecked(task, **own) if own else task
            duration = options.lease or duration
            if options.fencing is not None and options.fencing in Fencing.values:
                fencing = Fencing(options.fencing)
            timeout = options.timeout or timeout
            run.retry, run.no_retry = options.retry, options.no_retry
        run.timeout = timeout.total_seconds() if timeout else None
        if (duration, fencing) != (lease.duration, lease.fencing):
            holding.lease = lease._replace(duration=duration, fencing=fencing)
        elif not (run.timeout or run.retry or run.no_retry):
            return
        self._on_options(holding)

    def _ending_of(self, error: BaseException, holding: Holding) -> Ending:
        lease = holding.lease
        if isinstance(error, Snooze) and isinstance(getattr(error, "delay", None), timedelta):
            return Ending.snoozed(lease, error.delay)
        if error is holding.run.conflict:
            return given_way(lease, error)
        kind = Kind.ERROR
        if isinstance(error, JobCancelled) or (
            isinstance(error, CancelledError) and holding.trust.cancel_requested
        ):
            kind = Kind.CANCELLED
        elif isinstance(error, JobTimeout):
            kind = Kind.TIMEOUT
        elif isinstance(error, JobCrashed):
            kind = Kind.CRASHED
        return self._build_failure(error, holding, kind)

    def _build_failure(self, error: BaseException, holding: Holding, kind: Kind) -> Ending:
        """Return a failed outcome with its retry delay. Never raises, whatever `error` overrides."""
        lease = holding.lease
        delay = next_delay(
            attempt=lease.attempt,
            max_attempts=lease.max_attempts,
            exception=error,
            policies=(holding.run.retry, self._options.backoff),
            no_retry=holding.run.no_retry,
            # After these no thread of the job is left: the loop asks, which a slow function would hold up.
            may_call=kind not in (Kind.TIMEOUT, Kind.CRASHED),
        )
        cause = get_builtin_attribute(error, "__cause__")
        if issubclass(type(error), Retry) and cause is not None:
            error = cause
        ending = Ending.failed(lease, render_exception(error), delay, kind, error)
        return ending._replace(seconds=holding.run.seconds)


def _done(holding: Holding, value: Any) -> Ending:
    if holding.run.completed:
        return Ending.of_itself(holding)
    return Ending.done(holding.lease, encode_result(value), holding.run.seconds)


def _arguments(task: Task, holding: Holding) -> tuple[list[Any], dict[str, Any]]:
    holding.run.started = time.monotonic()
    args, kwargs = holding.lease.arguments()
    if task.takes_context:
        result = partial(result_of_lease, holding.lease, status=TaskResultStatus.RUNNING, task=task)
        args = [JobContext(task_result=result, holding=holding), *args]
    return args, kwargs


def _is_transactional(task: Task) -> bool:
    return isinstance(task, PgTask) and task.transactional


def _call(task: Task, holding: Holding) -> Any:
    args, kwargs = _arguments(task, holding)
    if not _is_transactional(task):
        return _call_sync(task, args, kwargs)
    # The whole body and the fenced completion are one transaction, which holds the job's row all the while.
    with completing(holding) as completion:
        completion.result = _call_sync(task, args, kwargs)
    return None


def _call_sync(task: Task, args: list[Any], kwargs: dict[str, Any]) -> Any:
    """Call a sync or async task from synchronous code."""
    if not iscoroutinefunction(task.func):
        return task.call(*args, **kwargs)

    # Task.call() passes the exception through a Future, which tests its truth value. A falsy exception,
    # such as one whose __len__() returns 0, would be dropped and the job recorded as done.
    async def capture() -> tuple[Any, Exception | None]:
        try:
            return await task.func(*args, **kwargs), None
        except Exception as error:
            return None, error

    value, error = async_to_sync(capture)()
    if error is not None:
        raise error
    return value


async def _acall(task: Task, holding: Holding) -> Any:
    args, kwargs = _arguments(task, holding)
    if not _is_transactional(task):
        return await task.func(*args, **kwargs)
    async with Block(lambda: completing(holding)) as completion:
        completion.result = await task.func(*args, **kwargs)
    return None
