"""`Task`, the base class of Celery-style tasks, which implements calling, retries and hook methods.

Each `Task` wraps a native task with the same import path, which workers find through `native_task`. A worker's
threads share the `Task` instance, so the state of a call is kept in a `Request` in a context variable.
"""

from __future__ import annotations

import inspect
import random
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime, timedelta
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any
from uuid import uuid4

from django.db import transaction
from django.utils.functional import SimpleLazyObject

import django_pgqueue

from ...compat import (
    DEFAULT_TASK_BACKEND_ALIAS,
    DEFAULT_TASK_QUEUE_NAME,
    InvalidTask,
    get_signature,
    task_backends,
)
from ...constants import EXPIRES, MAX_ATTEMPTS
from ...exceptions import (
    INTERRUPTIONS,
    DoNotRetry,
    InvalidPayload,
    JobCancelled,
    JobTimeout,
    LeaseLost,
    Snooze,
)
from ...log import log_extra, logger
from ...serialization import decode_payload, encode_payload, encode_result
from .blocking import run_in_thread_if_called_from_async
from .canvas import Signature, enqueue_workflow_stages, group
from .config import celery_settings, get_routed_queue
from .exceptions import MaxRetriesExceededError, Retry
from .options import (
    CALL_OPTIONS,
    RETRY_ONLY_CRASHES,
    convert_celery_time_limits,
    reject_unsupported_options,
    to_list,
    to_timedelta,
)
from .request import Request, build_celery_request_for_job, count_crashed_attempts
from .result import AsyncResult, EagerResult, running_task_id

if TYPE_CHECKING:
    from ... import JobContext, PgTask

# The worker handles these exceptions. They trigger neither `autoretry_for` nor a hook method.
_WORKER_EXCEPTIONS = (JobCancelled, LeaseLost, Snooze, django_pgqueue.Retry)

# The calls in progress in the current thread, innermost last.
_requests: ContextVar[tuple[tuple[Task, Request], ...]] = ContextVar("celery_requests", default=())


class ExceptionInfo:
    """An exception with its type and traceback, passed as `einfo` to Celery hooks such as `on_failure()`."""

    def __init__(self, exception: BaseException) -> None:
        self.exception, self.type, self.tb = exception, type(exception), exception.__traceback__
        self.exc_info = (self.type, exception, self.tb)
        self.traceback = "".join(traceback.format_exception(exception))

    def __str__(self) -> str:
        return self.traceback


class Task:
    """A task with Celery's interface. Create one with `shared_task()`.

    To override the hook methods or the default options, pass a subclass as the decorator's `base` argument.
    """

    name: str
    app: Any
    run: Callable[..., Any]
    __wrapped__: Callable[..., Any]

    bind = False
    typing = True
    ignore_result = False
    queue: str | None = None
    priority: int | None = None
    expires: float | timedelta | datetime | None = None
    time_limit: float | None = None
    soft_time_limit: float | None = None
    max_retries: int | None = 3
    default_retry_delay: float = 180
    autoretry_for: Sequence[type[BaseException]] = ()
    dont_autoretry_for: Sequence[type[BaseException]] = ()
    retry_kwargs: Mapping[str, Any] = {}
    retry_backoff: float = False
    retry_backoff_max: float = 600
    retry_jitter = True
    throws: Sequence[type[BaseException]] = ()
    native_options: Mapping[str, Any] = {}

    def __repr__(self) -> str:
        return f"<Task {self.name}>"

    def __reduce__(self) -> str:
        """Pickle and copy the task by reference, like a function."""
        return self.__wrapped__.__qualname__

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Call the task's function. Workers also use this method, so a subclass can wrap every call."""
        request = self.request
        if not (request.called_directly or request.has_started):
            # The attempt's own call uses the attempt's request. A recursive call is a direct call.
            request.has_started = True
            return self.run(*args, **kwargs)
        self.push_request(
            args=args, kwargs=kwargs, context=self._create_context_for_direct_call(args, kwargs)
        )
        try:
            return self.run(*args, **kwargs)
        finally:
            self.pop_request()

    @property
    def request(self) -> Request:
        """The `Request` that describes the task's execution in this thread. It is empty outside an execution."""
        return next(
            (request for task, request in reversed(_requests.get()) if task is self), self._empty_request
        )

    @cached_property
    def _empty_request(self) -> Request:
        return Request()

    def push_request(self, **attributes: Any) -> None:
        """Temporarily replace `self.request` with a `Request` built from these arguments, until
        `pop_request()`.
        """
        _requests.set((*_requests.get(), (self, Request(**attributes))))

    def pop_request(self) -> None:
        """Undo the latest `push_request()` call."""
        _requests.set(_requests.get()[:-1])

    def delay(self, /, *args: Any, **kwargs: Any) -> AsyncResult:
        """Call `apply_async()` with these task arguments and no options."""
        return self.apply_async(args, kwargs)

    @run_in_thread_if_called_from_async
    def delay_on_commit(self, /, *args: Any, **kwargs: Any) -> None:
        """Call `delay()` after the default database's transaction commits."""
        transaction.on_commit(partial(self.delay, *args, **kwargs))

    @run_in_thread_if_called_from_async
    def apply_async_on_commit(self, *args: Any, **options: Any) -> None:
        """Call `apply_async()` after the default database's transaction commits."""
        transaction.on_commit(partial(self.apply_async, *args, **options))

    def apply_async(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult:
        """Enqueue a job in the current transaction. With `task_always_eager`, run the task now instead.

        Args:
            args: The task's positional arguments.
            kwargs: The task's keyword arguments.
            **options: Any of `queue`, `priority`, `headers`, `link`, `link_error`, `eta`, `countdown`,
                `expires`, `time_limit` and `soft_time_limit`. Durations are in seconds.

        Returns:
            The job's result.

        Raises:
            TypeError: If an option is unsupported, or the function does not accept the arguments.
            InvalidPayload: If an argument cannot be stored as JSON.
            ImproperlyConfigured: If the task's backend is not one of django_pgqueue's backends.
        """
        reject_unsupported_options(f"{self.name}.apply_async()", options, CALL_OPTIONS)
        args, kwargs = tuple(args or ()), kwargs or {}
        if self.typing:
            try:
                self._function_signature.bind(*args, **kwargs)
            except TypeError as error:
                raise TypeError(f"{self.name}() {error}") from None
        if celery_settings.task_always_eager:
            return self.apply(*decode_payload(encode_payload(args, kwargs, extended_types=True)), **options)
        result: AsyncResult = enqueue_workflow_stages([Signature(self, args, kwargs, options)])
        return result

    def apply(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        *,
        throw: bool | None = None,
        task_id: str | None = None,
        retries: int = 0,
        **options: Any,
    ) -> EagerResult:
        """Run the task in this process instead of enqueueing it.

        Hooks such as `on_success()` and retries still run. Delays and time limits are ignored.

        Args:
            args: The task's positional arguments.
            kwargs: The task's keyword arguments.
            throw: Whether to raise the task's exception, including `Retry`, instead of handling it. Defaults
                to the `task_eager_propagates` setting.
            task_id: The value of `request.id`. Defaults to a random UUID.
            retries: The initial value of `request.retries`.
            **options: The options of `apply_async()`. Only `headers`, `link` and `link_error` have an effect.

        Returns:
            The result of the last attempt.
        """
        throw = bool(celery_settings.task_eager_propagates) if throw is None else throw
        task_id, args, kwargs = task_id or str(uuid4()), args or (), dict(kwargs or {})
        while True:
            request = Request(
                id=task_id,
                task=self.name,
                args=args,
                kwargs=kwargs,
                retries=retries,
                headers=options.get("headers"),
                delivery_info={"is_eager": True},
                context=self._create_context_for_direct_call(args, kwargs),
                called_directly=False,
                is_eager=True,
            )
            try:
                value = self._run_attempt(request, call_error_hooks=not throw)
            except Exception as error:
                if throw or isinstance(error, INTERRUPTIONS):
                    raise
                if error is request.pending_retry:
                    retries += 1
                    continue
                if isinstance(error, Retry):  # For example, a test has replaced retry().
                    return EagerResult(task_id, error, "RETRY")
                for callback in to_list(options.get("link_error")):
                    if callback.type.takes_error_details:
                        callback(request, error, traceback.format_exc())
                    else:
                        callback.apply((task_id,))
                return EagerResult(task_id, error, "FAILURE", traceback.format_exc())
            group(to_list(options.get("link"))).apply((value,))
            return EagerResult(task_id, value, "SUCCESS")

    def signature(self, *args: Any, **options: Any) -> Signature:
        """Return a Celery signature, which bundles this task with arguments and options for a later call."""
        return Signature(self, *args, **options)

    def s(self, /, *args: Any, **kwargs: Any) -> Signature:
        """Return a Celery signature that calls this task with these arguments.

        In a chain, the previous task's result is passed as an additional first argument.
        """
        return Signature(self, args, kwargs)

    def si(self, /, *args: Any, **kwargs: Any) -> Signature:
        """Return an immutable signature, which does not receive the previous result in a chain."""
        return Signature(self, args, kwargs, immutable=True)

    def retry(
        self,
        *,
        exc: BaseException | None = None,
        countdown: float | None = None,
        eta: datetime | None = None,
        max_retries: int | None = None,
        throw: bool = True,
        **options: Any,
    ) -> Retry:
        """Run the job again later, with the same arguments.

        Args:
            exc: The exception to record. It is raised if no retries are left or the task was called directly.
            countdown: The delay in seconds. Defaults to `default_retry_delay`.
            eta: The time of the next attempt, instead of `countdown`.
            max_retries: The retry limit. Defaults to the task's `max_retries`.
            throw: Whether to raise `Retry` instead of returning it.
            **options: Options that have no effect on this queue, such as `compression`.

        Returns:
            The `Retry` exception, if `throw` is false.

        Raises:
            Retry: To end the current attempt.
            MaxRetriesExceededError: If no retries are left and `exc` is None.
            TypeError: If an option would change the job, such as `args` or `queue`.
        """
        reject_unsupported_options("retry()", options, (), "Call apply_async() to enqueue a different job.")
        request = self.request
        if request.called_directly:
            raise exc or Retry(f"{self.name} cannot be retried, because it was called directly.")
        limit = self.max_retries if max_retries is None else max_retries
        if request.is_last_attempt or (limit is not None and request.retries >= limit):
            raise exc or MaxRetriesExceededError(
                f"{self.name} has reached its retry limit after {request.retries} retries."
            )
        request.pending_retry = Retry(
            exc=exc, when=eta or (self.default_retry_delay if countdown is None else countdown)
        )
        if throw:
            raise request.pending_retry
        return request.pending_retry

    def update_state(self, task_id: str | None = None, state: str | None = None, meta: Any = None) -> None:
        """Report the running job's progress, which the admin shows. `AsyncResult` is not affected.

        Args:
            task_id: The ID of the running task. A report about any other task is ignored.
            state: The progress note.
            meta: A dictionary whose `current` and `total` numbers give the completed fraction. Its other
                items are not stored.
        """
        request = self.request
        if request.called_directly or request.is_eager or str(task_id or request.id) != request.id:
            return
        try:
            fraction = min(1, max(0, float(meta["current"] / meta["total"])))
        except (ArithmeticError, KeyError, TypeError):
            fraction = 0
        request.context.progress(fraction, str(state or ""))

    def before_start(self, task_id: Any, args: Any, kwargs: Any) -> None:
        """Override this method to run code before each attempt. An exception fails the task."""

    def on_success(self, retval: Any, task_id: Any, args: Any, kwargs: Any) -> None:
        """Override this method to run code after the function has returned `retval`."""

    def on_retry(self, exc: Any, task_id: Any, args: Any, kwargs: Any, einfo: Any) -> None:
        """Override this method to run code after an attempt that will be retried."""

    def on_failure(self, exc: Any, task_id: Any, args: Any, kwargs: Any, einfo: Any) -> None:
        """Override this method to run code after an exception that will not be retried."""

    def after_return(
        self, status: str, retval: Any, task_id: Any, args: Any, kwargs: Any, einfo: Any
    ) -> None:
        """Override this method to run code after `on_success()` or `on_failure()`."""

    @cached_property
    def native_task(self) -> PgTask[..., Any]:
        """The django_pgqueue task that this Celery-style task wraps, for `enqueue_many()` and test helpers."""

        def run_job(context: JobContext, /, *args: Any, **kwargs: Any) -> Any:
            return self._run_job(context, args, kwargs)

        for name in ("__module__", "__name__", "__qualname__", "__doc__"):
            setattr(run_job, name, getattr(self.__wrapped__, name))
        vars(run_job).update(celery_task=self, __signature__=self._build_signature_with_context_parameter())
        options: dict[str, Any] = {
            "queue_name": self.queue or get_routed_queue(self.name) or DEFAULT_TASK_QUEUE_NAME,
            "priority": self.priority or 0,
            **self._build_retry_options(),
            **convert_celery_time_limits(*self.get_time_limits({})),
            **self.native_options,
        }
        if self.expires and not isinstance(self.expires, datetime):  # Schedules bypass apply_async().
            options.setdefault("expires", max(to_timedelta(self.expires), EXPIRES.minimum))
        return django_pgqueue.task(takes_context=True, **options)(run_job)

    def check_importable(self) -> None:
        """Raise InvalidTask if a worker would not find this task at its function's import path.

        :meta private:
        """
        function = inspect.getattr_static(self, "__wrapped__")
        function = getattr(function, "__func__", function)
        module, name = function.__module__, function.__qualname__
        if "." in name or getattr(sys.modules.get(module), name, None) is function:
            raise InvalidTask(
                f"Workers cannot import the task {self.name} as {module}.{name}. Use the task decorator on a "
                "module-level function, and apply functools.wraps in any decorators below it."
            )

    def get_time_limits(self, call_options: Mapping[str, Any]) -> tuple[float | None, float | None]:
        """Return the soft and hard time limits in seconds, from the call, the task or the settings.

        :meta private:
        """
        return (
            call_options.get("soft_time_limit")
            or self.soft_time_limit
            or celery_settings.task_soft_time_limit,
            call_options.get("time_limit") or self.time_limit or celery_settings.task_time_limit,
        )

    @property
    def takes_error_details(self) -> bool:
        """Whether this task, as an error callback, expects `(request, exc, traceback)` instead of a task ID.

        :meta private:
        """
        kinds = [parameter.kind for parameter in self._function_signature.parameters.values()]
        return not self.bind and (
            inspect.Parameter.VAR_POSITIONAL in kinds
            or kinds.count(inspect.Parameter.POSITIONAL_OR_KEYWORD) > 1
        )

    @cached_property
    def _function_signature(self) -> inspect.Signature:
        return get_signature(self.__wrapped__, follow_wrapped=False)

    def _build_signature_with_context_parameter(self) -> inspect.Signature:
        """Return the task function's `inspect.Signature` with a `context` parameter added at the front.

        django_pgqueue uses this signature to validate a job's arguments and to look them up by name.
        """
        generic = inspect.signature(lambda context, *args, **kwargs: None)
        if self.typing:
            # This fails if the function has a positional-only parameter, or one named "context".
            with suppress(ValueError):
                return inspect.Signature(
                    [generic.parameters["context"], *self._function_signature.parameters.values()]
                )
        return generic

    @property
    def _max_automatic_retries(self) -> int:
        limit = self.retry_kwargs.get("max_retries")
        limit = self.max_retries if limit is None else limit
        return int(MAX_ATTEMPTS.maximum if limit is None else limit)

    @property
    def _should_retry_on_timeout(self) -> bool:
        """Whether the task is retried automatically when it exceeds its soft time limit."""
        soft_limit, _hard_limit = self.get_time_limits({})
        return bool(
            soft_limit
            and self._max_automatic_retries
            and issubclass(JobTimeout, tuple(self.autoretry_for))
            and not issubclass(JobTimeout, tuple(self.dont_autoretry_for))
        )

    def _build_retry_options(self) -> dict[str, Any]:
        """Convert the task's Celery retry settings to django_pgqueue's `backoff` and `max_attempts` options.

        The meaning of `max_attempts` depends on the task:

        - If timeouts are retried automatically, it is Celery's retry limit plus the first attempt. The worker
          enforces this limit, so crashes count toward it and `retry()` cannot raise it.
        - For any other bound task, it is the largest allowed value, because `retry()` can be given any limit.
        - Otherwise, it is an upper bound: Celery's retry limit plus the number of crashes that fail a job.

        In the last two cases, `retry()` enforces the retry limit and `_run_job()` enforces the crash limit.
        """
        policy, attempts = RETRY_ONLY_CRASHES, self._max_automatic_retries + _get_max_crashes_per_job()
        if self._should_retry_on_timeout:
            # A thread that is blocked in a system call never sees the timeout, so it cannot request the retry.
            delay = self.retry_backoff or self.retry_kwargs.get("countdown", self.default_retry_delay)
            cap = to_timedelta(self.retry_backoff_max if self.retry_backoff else delay)
            backoff = django_pgqueue.Backoff(
                base=min(to_timedelta(delay), cap),
                cap=cap,
                jitter=1 if self.retry_backoff and self.retry_jitter else 0,
            )
            policy, attempts = {**policy, JobTimeout: backoff}, self._max_automatic_retries + 1
        elif self.bind:
            attempts = MAX_ATTEMPTS.maximum
        return {"backoff": policy, "max_attempts": min(attempts, MAX_ATTEMPTS.maximum)}

    def _create_context_for_direct_call(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Return a lazily created substitute for `JobContext`, for a task that runs without being enqueued."""

        def create_context() -> Any:
            from ...jobs.direct_call import DirectCallContext  # Imports models.

            return DirectCallContext(self.native_task, args, kwargs)

        return SimpleLazyObject(create_context)

    def _run_job(self, context: JobContext, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Run one attempt of a job, converting Celery's `Retry` exception to `django_pgqueue.Retry`."""
        crashes = count_crashed_attempts(context)
        if crashes and crashes >= _get_max_crashes_per_job():
            raise DoNotRetry(
                f"The job crashed or lost its lease {crashes} times and has reached the MAX_ATTEMPTS limit."
            )
        request = build_celery_request_for_job(
            context,
            args,
            kwargs=kwargs,
            task=self.name,
            retries=context.attempt - 1 - crashes,
            is_last_attempt=context.attempt == self.native_task.max_attempts,
        )
        token = running_task_id.set(request.id)
        try:
            value = self._run_attempt(request)
        except Retry as retry:
            if retry is not request.pending_retry:  # For example, from another task that was called directly.
                raise
            raise django_pgqueue.Retry(after=to_timedelta(retry.when or 0)) from retry.exc or retry
        finally:
            running_task_id.reset(token)
        return self._discard_unsupported_result(value, context)

    def _discard_unsupported_result(self, value: Any, context: JobContext) -> Any:
        """Return a task's result, or None if it cannot be stored as JSON.

        Many Celery projects store no results, so their tasks return arbitrary objects and must still succeed.
        If other jobs wait for this job, the value is returned unchanged, so that the worker fails the job instead
        of passing None to the next step.
        """
        if context.claimed_job.lease.has_dependents:
            return value
        try:
            encode_result(value, extended_types=True)
        except InvalidPayload as error:
            if self.ignore_result or celery_settings.task_ignore_result:
                return None
            logger.warning(
                "Job %s (%s): the return value has an unsupported type and was stored as None."
                " If you do not need the result, set ignore_result=True. %s",
                context.job_id,
                self.name,
                error,
                extra=log_extra("celery_result_discarded"),
            )
            return None
        return value

    def _run_attempt(self, request: Request, *, call_error_hooks: bool = True) -> Any:
        """Call the task and its hook methods in Celery's order. The task's exception propagates."""
        call = (request.id, request.args, request.kwargs)
        token = _requests.set((*_requests.get(), (self, request)))
        try:
            self.before_start(*call)
            value = self(*request.args, **request.kwargs)
            if request.pending_retry:  # Celery retries even if the function catches the Retry exception.
                raise request.pending_retry
            if request.has_timed_out:  # The worker discards the value, so on_success() must not run.
                raise JobTimeout("The task returned after its time limit.")
        except _WORKER_EXCEPTIONS:
            raise
        except Exception as error:
            if call_error_hooks:
                info = ExceptionInfo(error)
                if request.pending_retry:
                    self._call_task_hook("on_retry", request.pending_retry.exc, *call, info)
                elif request.has_timed_out and self._should_retry_on_timeout and not request.is_last_attempt:
                    self._call_task_hook(
                        "on_retry", error, *call, info
                    )  # The worker retries the timeout itself.
                else:
                    self._call_task_hook("on_failure", error, *call, info)
                    self._call_task_hook("after_return", "FAILURE", error, *call, info)
            if request.pending_retry and request.pending_retry is not error:
                raise request.pending_retry from error
            raise
        else:
            self._call_task_hook("on_success", value, *call)
            self._call_task_hook("after_return", "SUCCESS", value, *call, None)
            return value
        finally:
            _requests.reset(token)

    def _call_task_hook(self, name: str, *args: Any) -> None:
        """Call a Celery hook such as `on_success()`. When running as a job, log its errors instead of
        raising.
        """
        try:
            getattr(self, name)(*args)
        except Exception as error:
            if self.request.is_eager or isinstance(error, INTERRUPTIONS):
                raise
            logger.exception(
                "Job %s (%s): the %s() method raised an exception",
                self.request.context.job_id,
                self.name,
                name,
                extra=log_extra("celery_hook_failed"),
            )

    AsyncResult = AsyncResult
    MaxRetriesExceededError = MaxRetriesExceededError


def call_with_autoretry(task: Task, /, *args: Any, **kwargs: Any) -> Any:
    """Call a task's function, and request a retry if it raises an exception listed in `autoretry_for`."""
    try:
        return task.__wrapped__(*args, **kwargs)
    except tuple(task.autoretry_for) as error:
        if isinstance(error, (Retry, DoNotRetry, *_WORKER_EXCEPTIONS, *task.dont_autoretry_for)):
            raise
        options = dict(task.retry_kwargs)
        if task.retry_backoff:
            seconds = int(
                min(max(int(task.retry_backoff), 1) * 2**task.request.retries, task.retry_backoff_max)
            )
            options["countdown"] = random.randint(0, seconds) if task.retry_jitter else seconds
        raise task.retry(exc=error, **options) from error


def _get_max_crashes_per_job() -> int:
    """Return the number of crashes after which a job fails, which is the backend's MAX_ATTEMPTS."""
    backend: Any = task_backends[DEFAULT_TASK_BACKEND_ALIAS]
    return int(backend.conf.max_attempts if hasattr(backend, "conf") else MAX_ATTEMPTS.default)
