"""The tracing hook that the backend calls around enqueueing and the worker calls around each attempt.

The hook does nothing until `PgQueueInstrumentor` installs a tracer. OpenTelemetry (the `otel` extra) is
imported only then.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial, wraps
from importlib.util import find_spec
from inspect import signature
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

    from ..jobs.lease import ClaimedJob
    from ..jobs.outcomes import AttemptOutcome

Method = TypeVar("Method", bound=Callable[..., Any])


class PgQueueInstrumentor:
    """Enable or disable OpenTelemetry tracing of jobs in this process.

    `opentelemetry-instrument` discovers this class through an entry point. OpenTelemetry is not imported
    until `instrument()` is called.

    Example:
        Enable tracing at startup, in both web and worker processes::

            PgQueueInstrumentor().instrument()
    """

    def instrument(
        self, *, tracer_provider: TracerProvider | None = None, same_trace: bool = False, **others: Any
    ) -> None:
        """Start creating spans for enqueue calls and job attempts.

        Args:
            tracer_provider: The provider that creates the spans. Defaults to the global provider.
            same_trace: Whether an attempt joins the trace of the call that enqueued the job. By default, each
                attempt starts a new trace with a link to that call.
            **others: Ignored. Accepted for compatibility with `opentelemetry-instrument`.

        Raises:
            ModuleNotFoundError: If OpenTelemetry is not installed.
        """
        if find_spec("opentelemetry") is None:
            raise ModuleNotFoundError(
                "Tracing requires OpenTelemetry: pip install 'django-pgqueue-leases[otel]'",
                name="opentelemetry",
            )
        from .spans import OpenTelemetryTracer  # imports OpenTelemetry

        set_tracer(OpenTelemetryTracer(tracer_provider, same_trace=same_trace))

    def uninstrument(self, **others: Any) -> None:
        """Stop creating spans.

        Args:
            **others: Ignored. Accepted for compatibility with other OpenTelemetry instrumentors.
        """
        set_tracer(None)


class Tracer(Protocol):
    """The interface for tracing enqueue calls and attempts.

    A tracer must call the wrapped function exactly once, and propagate its return value or exception.
    """

    def enqueue(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Trace an enqueue call, adding the trace context to the task or workflow in `args[0]`."""

    def run(
        self, attempt: Callable[[ClaimedJob], AttemptOutcome | None], claimed_job: ClaimedJob
    ) -> AttemptOutcome | None:
        """Run and trace one attempt of a synchronous task."""

    async def arun(
        self, attempt: Callable[[ClaimedJob], Awaitable[AttemptOutcome | None]], claimed_job: ClaimedJob
    ) -> AttemptOutcome | None:
        """Run and trace one attempt of an async task."""

    def flush(self) -> None:
        """Export buffered spans before the process exits."""


active_tracer: Tracer | None = None


def set_tracer(tracer: Tracer | None) -> None:
    """Set the tracer for this process. Pass None to disable tracing."""
    global active_tracer
    active_tracer = tracer


def traced(method: Method) -> Method:
    """Decorate a backend's enqueue method so that the active tracer, if any, wraps each call.

    Django's `aenqueue()` passes all arguments by keyword. The tracer always receives the task or workflow as
    the first positional argument.
    """
    _backend, target_parameter, *_others = signature(method).parameters

    @wraps(method)
    def wrapper(backend: Any, *args: Any, **kwargs: Any) -> Any:
        if active_tracer is None:
            return method(backend, *args, **kwargs)
        if target_parameter in kwargs:
            args = (kwargs.pop(target_parameter), *args)
        return active_tracer.enqueue(partial(method, backend), *args, **kwargs)

    return cast(Method, wrapper)
