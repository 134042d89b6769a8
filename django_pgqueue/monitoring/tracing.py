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

    from ..jobs.lease import Holding
    from ..jobs.outcomes import Ending

Method = TypeVar("Method", bound=Callable[..., Any])


class PgQueueInstrumentor:
    """Switches the spans of this process on and off, as the instrumentors of OpenTelemetry do.

    `opentelemetry-instrument` finds it by its entry point. Nothing of OpenTelemetry is imported before `instrument()`.
    """

    def instrument(
        self, *, tracer_provider: TracerProvider | None = None, same_trace: bool = False, **others: Any
    ) -> None:
        """Make spans from now on, with the global provider unless another one is given.

        A job's run is a trace of its own, linked to the call that enqueued it; with `same_trace` it belongs to the
        trace of that call. Raises ModuleNotFoundError, with what to install, where OpenTelemetry is missing.
        """
        if find_spec("opentelemetry") is None:
            raise ModuleNotFoundError(
                "tracing needs OpenTelemetry: pip install 'django-pgqueue-leases[otel]'", name="opentelemetry"
            )
        from .spans import OpenTelemetryTracer  # imports OpenTelemetry

        set_tracer(OpenTelemetryTracer(tracer_provider, same_trace=same_trace))

    def uninstrument(self, **others: Any) -> None:
        """Make no more spans."""
        set_tracer(None)


class Tracer(Protocol):
    """Makes each call that it is given, once, and returns or raises what that does."""

    def enqueue(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Enqueue what `args` begin with, a task or a flow, in a form that carries a trace."""

    def run(self, attempt: Callable[[Holding], Ending | None], claimed_job: Holding) -> Ending | None:
        """Run a job."""

    async def arun(
        self, attempt: Callable[[Holding], Awaitable[Ending | None]], claimed_job: Holding
    ) -> Ending | None:
        """Run a job whose task is a coroutine function."""

    def flush(self) -> None:
        """Send what is still to be sent: the process ends."""


active_tracer: Tracer | None = None


def set_tracer(tracer: Tracer | None) -> None:
    """Let it stand there from now on, in this process; None: nobody."""
    global active_tracer
    active_tracer = tracer


def traced(method: Method) -> Method:
    """Let the tracer, if there is one, stand around a backend's method that enqueues.

    Django's `aenqueue` names every argument: the first, a task or a flow, is given by its place nevertheless.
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
