"""Decide what a job inherits from its process and its slot.

Django and the standard library keep much of their state in context variables. Each job has its own context, so that
its language, time zone and other variables do not reach the next job. This module fills that context with what a
management command would find.
"""

import decimal
import gc
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from dataclasses import dataclass

from django.core.cache import caches
from django.tasks import task_backends
from django.urls import get_script_prefix, set_script_prefix

from ...conf import get_forced_script_prefix
from ...jobs.running.local_job import LocalJob
from ...log import log_extra, logger
from ...tasks.registry import get_task_provider


@dataclass(frozen=True, slots=True)
class ThreadSettings:
    """What Django and the project set up on the main thread, and a new thread or context would lack."""

    script_prefix: str
    decimal_context: decimal.Context

    @classmethod
    def capture(cls) -> ThreadSettings:
        """Return the settings of the current thread."""
        prefix = get_script_prefix()
        # In a test, django.setup() may have run on another thread, or before override_settings().
        return cls(get_forced_script_prefix() if prefix == "/" else prefix, decimal.getcontext().copy())

    def apply(self) -> None:
        """Give the current context a copy of the settings."""
        set_script_prefix(self.script_prefix)
        decimal.setcontext(self.decimal_context.copy())


class JobContexts:
    """Creates the `contextvars` context of each job of one slot. Create and use it on the slot's thread.

    The jobs share that thread's caches and task backends, as the requests of a WSGI thread do.

    Args:
        is_child: Whether the slot is a child process. Only then may a provider's tasks inherit every variable,
            because the threads of a pool must not share the mutable values that libraries keep in them.
    """

    _minimal: Context  # What every job starts from.
    _inherited: Context  # The same, with all of the thread's other variables.

    def __init__(self, *, is_child: bool = False) -> None:
        self._is_child = is_child
        self._settings = ThreadSettings.capture()
        self._prepare_contexts()

    def run[T](self, job: LocalJob, function: Callable[[], T]) -> T:
        """Call `function` in a new context for `job`, and then close the caches, as Django does after a request."""
        provider = get_task_provider(job.lease.task) if self._is_child else None
        context = (self._inherited if provider and provider.inherits_context else self._minimal).copy()
        context.run(decimal.setcontext, self._settings.decimal_context.copy())
        result = context.run(function)
        are_closed = context.run(_close_caches, job)
        del context  # The traceback of the job's exception keeps this frame alive.
        # The client of an interrupted job may have an unread reply, which the next job would take for its own.
        was_interrupted = job.stop_reason is not None and job.started_at is not None
        if was_interrupted or not are_closed:
            discard_caches()
            self._prepare_contexts()
            gc.collect()
        return result

    def _prepare_contexts(self) -> None:
        self._minimal = Context()
        self._minimal.run(self._settings.apply)
        for handler in (caches, task_backends):
            for alias in handler:
                with suppress(Exception):  # A job that uses this alias gets the error itself.
                    self._minimal.run(handler.__setitem__, alias, handler[alias])  # type: ignore[arg-type]
        self._inherited = copy_context()


def _close_caches(job: LocalJob) -> bool:
    """Close the caches of the current context, and return whether all of them could be closed."""
    are_closed = True
    for cache in caches.all(initialized_only=True):
        try:
            cache.close()
        except Exception:
            are_closed = False
            logger.exception(
                "Could not close a %s after job %s. The next job gets new caches.",
                type(cache).__name__,
                job.lease.job_id,
                extra=log_extra("cache_close_failed", job.lease),
            )
    return are_closed


def discard_caches() -> None:
    """Forget this thread's caches, so that Django creates new ones.

    The caller then runs the garbage collector, because some backends, such as Django's for Redis, disconnect only then.
    """
    for alias in caches:
        with suppress(AttributeError):  # The cache has not been used.
            del caches[alias]
