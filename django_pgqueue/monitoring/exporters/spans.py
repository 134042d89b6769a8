"""The middleware that `PgQueueInstrumentor` installs to create OpenTelemetry spans.

The spans follow the messaging conventions. An error in tracing never affects a job.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

from ...compat import Task
from ...constants import SHOWN_AS_RETRIED, State
from ...current_job import reraise_interruption
from ...db.errors import first_line_of_error
from ...exceptions import InvalidPayload, JobTimeout, LeaseLost, Retry, Snooze, unwrap_control_exception
from ...log import log_extra, logger
from ...serialization import decode_headers, encode_headers
from ...tasks.middleware import EnqueueCall, Middleware, RunningAttempt

try:
    from opentelemetry import context, trace
    from opentelemetry.trace import INVALID_SPAN, Link, Span, SpanKind, StatusCode
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    pass  # PgQueueInstrumentor.instrument() reports the missing dependency.
else:
    # Propagate only the trace context. Baggage can contain arbitrary data, so it is not stored in jobs.
    _W3C = TraceContextTextMapPropagator()
from ...jobs.lease import Lease


class TracingMiddleware(Middleware):
    """Create OpenTelemetry spans for job attempts, and for enqueue calls made within a trace."""

    def __init__(self, provider: trace.TracerProvider | None, *, same_trace: bool) -> None:
        self._tracer = trace.get_tracer("django_pgqueue", tracer_provider=provider)
        self._same_trace = same_trace
        self._error_logged = False

    def add_headers(self, task: Task, headers: dict[str, Any]) -> None:
        """Add the current trace context to a job's headers, unless they would exceed their size limit.

        An unsampled trace is forwarded too, so that a worker with `same_trace` follows the sampler's decision.
        """
        with self._suppress_tracing_errors(), suppress(InvalidPayload):
            carrier: dict[str, str] = {}
            _W3C.inject(carrier)
            if carrier:
                encode_headers(headers | carrier)
                headers.update(carrier)

    def wrap_enqueue(self, call: EnqueueCall) -> ExitStack:
        """Return a context manager that traces an enqueue call, if the caller is already being traced."""
        if not self._is_current_span_recording():
            return ExitStack()
        return self._start_span(
            "enqueue",
            SpanKind.PRODUCER,
            lambda: {"attributes": _get_enqueue_span_attributes(call.tasks)},
            partial(_record_enqueue_on_span, call),
        )

    def wrap_attempt(self, attempt: RunningAttempt) -> ExitStack:
        """Return a context manager that traces one attempt to run a job as an OpenTelemetry consumer span."""
        return self._start_span(
            "run",
            SpanKind.CONSUMER,
            partial(self._get_attempt_span_options, attempt.context.claimed_job.lease),
            partial(_record_attempt_on_span, attempt),
        )

    def _start_span(
        self,
        operation: str,
        kind: SpanKind,
        get_options: Callable[[], dict[str, Any]],
        record_result: Callable[[Span, BaseException | None], None],
    ) -> ExitStack:
        """Start an OpenTelemetry span and return a context manager that records the result and ends the span."""
        span: Span = INVALID_SPAN
        token = None
        with self._suppress_tracing_errors():
            options = get_options()
            attributes = {
                "messaging.system": "pgqueue",
                "messaging.operation.name": operation,
                **options.pop("attributes"),
            }
            name = " ".join(filter(None, (operation, attributes.get("messaging.destination.name"))))
            span = self._tracer.start_span(name, kind=kind, attributes=attributes, **options)
        with self._suppress_tracing_errors():
            token = context.attach(trace.set_span_in_context(span))

        def end_span(error_class: object, error: BaseException | None, traceback: object) -> None:
            with self._suppress_tracing_errors():
                record_result(span, error)
            with self._suppress_tracing_errors():
                if token is not None:
                    context.detach(token)
                span.end()

        # A @contextmanager would assign to the task's exception, which fails if that is a frozen dataclass.
        stack = ExitStack()
        stack.push(end_span)
        return stack

    def _is_current_span_recording(self) -> bool:
        with self._suppress_tracing_errors():
            return bool(trace.get_current_span().is_recording())
        return False

    def _get_attempt_span_options(self, lease: Lease) -> dict[str, Any]:
        """Return the `start_span()` arguments for an attempt.

        The span is a child of the enqueue span if `same_trace` is set, and a root span otherwise.
        """
        headers = decode_headers(lease.headers)
        carrier = {name: text for name in _W3C.fields if isinstance(text := headers.get(name), str)}
        enqueue_context = _W3C.extract(carrier, context.Context()) if carrier else context.Context()
        origin = trace.get_current_span(enqueue_context).get_span_context()
        return {
            "context": enqueue_context if self._same_trace else context.Context(),
            "links": [Link(origin)] if origin.is_valid else [],
            "attributes": {
                "messaging.operation.type": "process",
                "messaging.destination.name": lease.queue,
                "messaging.message.id": str(lease.job_id),
                "messaging.client.id": lease.worker,
                "pgqueue.task": lease.task,
                "pgqueue.job.id": lease.job_id,
                "pgqueue.generation": lease.generation,
                "pgqueue.attempt": lease.total_attempts,
            },
        }

    @contextmanager
    def _suppress_tracing_errors(self) -> Iterator[None]:
        """Suppress OpenTelemetry errors so that tracing cannot make a job fail. Only the first is logged."""
        try:
            yield
        except Exception as error:
            reraise_interruption(error)
            if not self._error_logged:
                self._error_logged = True
                logger.warning(
                    "OpenTelemetry raised %s: %s. Spans may be missing, but jobs are unaffected. "
                    "Further tracing errors will not be logged.",
                    type(error).__name__,
                    first_line_of_error(error),
                    extra=log_extra("tracing_failed"),
                )


def _get_enqueue_span_attributes(tasks: Sequence[Task]) -> dict[str, Any]:
    """Return the OpenTelemetry span attributes for enqueueing `tasks`.

    The queue name and the task path are each included only if they are the same for all the tasks.
    """
    queues, paths = {task.queue_name for task in tasks}, {task.module_path for task in tasks}
    attributes = {"messaging.operation.type": "send"}
    if len(queues) == 1:
        attributes["messaging.destination.name"] = queues.pop()
    if len(paths) == 1:
        attributes["pgqueue.task"] = paths.pop()
    return attributes


def _record_enqueue_on_span(call: EnqueueCall, span: Span, error: BaseException | None) -> None:
    """Record the result of an enqueue call on its span: the job's ID, the number of jobs or the error type."""
    if error is not None:
        _record_error_on_span(span, type(error))
    elif (job_id := getattr(call.result, "id", None)) is not None:
        span.set_attributes({"messaging.message.id": job_id, "pgqueue.job.id": int(job_id)})
    else:
        span.set_attribute("messaging.batch.message_count", len(call.result))


def _record_attempt_on_span(attempt: RunningAttempt, span: Span, error: BaseException | None) -> None:
    """Record the result of a job attempt on its span: the job's next state and any error type.

    This is the result seen by the thread that ran the job. The database can still reject that result later.
    """
    job = attempt.context.claimed_job
    state = str(State.DONE) if error is None else attempt.get_next_state(error)
    if job.committed is not None and job.committed.error is not None:  # An integration handled the error.
        outcome = job.build_committed_outcome()
        span.set_attribute(
            "pgqueue.state", SHOWN_AS_RETRIED if outcome.is_retried_as_new_job else str(outcome.state)
        )
        if outcome.state != State.CANCELLED:
            _record_error_on_span(span, Retry if outcome.cause is None else type(outcome.cause))
    elif job.has_ended:
        if job.has_failed_by_timeout:
            _record_error_on_span(span, JobTimeout)
    elif state is None or job.validity.is_lost:
        _record_error_on_span(span, LeaseLost)
    else:
        span.set_attribute("pgqueue.state", state)
        error = None if error is None else unwrap_control_exception(error)
        if isinstance(error, Retry) and error.__cause__ is not None:
            error = error.__cause__
        if not (error is None or isinstance(error, Snooze) or state in (State.DONE, State.CANCELLED)):
            _record_error_on_span(span, type(error))


def _record_error_on_span(span: Span, error_class: type[BaseException]) -> None:
    """Mark a span as failed. The message and traceback are omitted, because they can contain task arguments."""
    name = f"{error_class.__module__}.{error_class.__qualname__}"
    span.set_attribute("error.type", name.removeprefix("builtins."))
    span.set_status(StatusCode.ERROR)
