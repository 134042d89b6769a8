"""`PgQueueInstrumentor`, which enables OpenTelemetry tracing by installing the middleware in `spans`.

OpenTelemetry (the `otel` extra) is imported only when tracing is enabled.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from typing import Any

lazy from opentelemetry.instrumentation.utils import suppress_instrumentation
lazy from opentelemetry.trace import TracerProvider

from ...tasks.middleware import process_middleware
lazy from .spans import TracingMiddleware

_installed: TracingMiddleware | None = None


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
        _set_tracing_middleware(TracingMiddleware(tracer_provider, same_trace=same_trace))

    def uninstrument(self, **others: Any) -> None:
        """Stop creating spans.

        Args:
            **others: Ignored. Accepted for compatibility with other OpenTelemetry instrumentors.
        """
        _set_tracing_middleware(None)


def _set_tracing_middleware(middleware: TracingMiddleware | None) -> None:
    global _installed
    if _installed is not None:
        process_middleware.remove(_installed)
    if middleware is not None:
        process_middleware.append(middleware)
    _installed = middleware


@contextmanager
def suppress_query_spans() -> Iterator[None]:
    """Stop OpenTelemetry from automatically tracing queries inside the `with` block.

    Otherwise, each of a worker's polls and heartbeats would start its own trace. Jobs are still traced. This
    does nothing unless tracing of jobs is enabled.
    """
    if _installed is None or find_spec("opentelemetry.instrumentation") is None:
        yield
        return
    with suppress_instrumentation():
        yield
