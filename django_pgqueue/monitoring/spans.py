"""OpenTelemetry spans that follow the messaging conventions, installed by `PgQueueInstrumentor`.

An error in tracing never affects a job.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from ..compat import InvalidTask, Task
from ..constants import FailureKind
from ..db.errors import first_line
from ..exceptions import INTERRUPTIONS, JobTimeout, LeaseLost
from ..log import log_extra, logger
from ..serialization import decode_headers
from ..tasks.base import PgTask
from ..tasks.workflows import Workflow

try:
    from opentelemetry import context, trace
    from opentelemetry.trace import INVALID_SPAN, Link, Span, SpanKind, StatusCode
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    pass  # PgQueueInstrumentor.instrument() reports the missing dependency.
else:
    # Propagate only the trace context. Baggage can contain arbitrary data, so it is not stored in jobs.
    _W3C = TraceContextTextMapPropagator()

if TYPE_CHECKING:
    from ..jobs.lease import ClaimedJob, Lease
    from ..jobs.outcomes import AttemptOutcome

FLUSH_TIMEOUT_MS = 2000


class OpenTelemetryTracer:
    """Create OpenTelemetry spans for job attempts, and for enqueue calls made within a trace."""

    def __init__(self, provider: trace.TracerProvider | None, *, same_trace: bool) -> None:
        self._provider = provider
        self._tracer = trace.get_tracer("django_pgqueue", tracer_provider=provider)
        self._same_trace = same_trace
        self._error_logged = False

    def enqueue(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call the enqueue function inside an OpenTelemetry producer span.

        `args[0]` is the task or workflow to enqueue. The trace context is added to its headers, so that the
        worker can link to this span. No span is created unless the caller is being traced.
        """
        if not args or not self._is_current_span_recording():
            return call(*args, **kwargs)
        target, *rest = args
        with self._start_span(
            "enqueue", SpanKind.PRODUCER, lambda: {"attributes": _get_enqueue_span_attributes(target)}
        ) as span:
            with self._suppress_tracing_errors():
                target = _inject_trace_context(target, span)
            results = call(target, *rest, **kwargs)
            with self._suppress_tracing_errors():
                span.set_attributes(_get_enqueue_result_span_attributes(results))
        return results

    def run(
        self, attempt: Callable[[ClaimedJob], AttemptOutcome | None], claimed_job: ClaimedJob
    ) -> AttemptOutcome | None:
        """Run an attempt in a consumer span, which is the current span for the task's code."""
        with self._start_span(
            "run", SpanKind.CONSUMER, lambda: self._get_attempt_span_options(claimed_job.lease)
        ) as span:
            outcome = attempt(claimed_job)
            with self._suppress_tracing_errors():
                _record_outcome_on_span(span, outcome, claimed_job)
        return outcome

    async def arun(
        self, attempt: Callable[[ClaimedJob], Awaitable[AttemptOutcome | None]], claimed_job: ClaimedJob
    ) -> AttemptOutcome | None:
        """Run an attempt of an async task in a consumer span."""
        with self._start_span(
            "run", SpanKind.CONSUMER, lambda: self._get_attempt_span_options(claimed_job.lease)
        ) as span:
            outcome = await attempt(claimed_job)
            with self._suppress_tracing_errors():
                _record_outcome_on_span(span, outcome, claimed_job)
        return outcome

    def flush(self) -> None:
        """Export buffered spans, waiting up to FLUSH_TIMEOUT_MS milliseconds."""
        with self._suppress_tracing_errors():
            provider = self._provider or trace.get_tracer_provider()
            if (force_flush := getattr(provider, "force_flush", None)) is not None:
                force_flush(FLUSH_TIMEOUT_MS)

    @contextmanager
    def _start_span(
        self, operation: str, kind: SpanKind, get_options: Callable[[], dict[str, Any]]
    ) -> Iterator[Span]:
        """Start a span and make it current for the block. Yield a no-op span if it cannot be created.

        Only an exception's type is recorded, because its message and traceback can contain task arguments.
        """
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
            token = context.attach(trace.set_span_in_context(span))
        try:
            yield span
        except BaseException as error:
            with self._suppress_tracing_errors():
                _record_error_on_span(span, _get_exception_name(type(error)))
            raise
        finally:
            with self._suppress_tracing_errors():
                if token is not None:
                    context.detach(token)
                span.end()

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
                "pgqueue.attempt": lease.attempt,
            },
        }

    @contextmanager
    def _suppress_tracing_errors(self) -> Iterator[None]:
        """Suppress OpenTelemetry errors so that tracing cannot make a job fail.

        Only the first error is logged. Exceptions raised to interrupt a job, such as a timeout, still
        propagate.
        """
        try:
            yield
        except INTERRUPTIONS:
            raise
        except Exception as error:
            if not self._error_logged:
                self._error_logged = True
                logger.warning(
                    "OpenTelemetry raised %s: %s. Spans may be missing, but jobs are unaffected. "
                    "Further tracing errors will not be logged.",
                    *(type(error).__name__, first_line(error)),
                    extra=log_extra("tracing_failed"),
                )


def _get_tasks_to_enqueue(target: Task | Workflow) -> list[Task]:
    if isinstance(target, Workflow):
        return [step.task for stage in target.stages for step in stage.steps]
    return [target]


def _get_enqueue_span_attributes(target: Task | Workflow) -> dict[str, Any]:
    """Return the attributes of an enqueue span. A workflow's queue or task is included if all steps share it."""
    tasks = _get_tasks_to_enqueue(target)
    queues, paths = {task.queue_name for task in tasks}, {task.module_path for task in tasks}
    attributes = {"messaging.operation.type": "send"}
    if len(queues) == 1:
        attributes["messaging.destination.name"] = queues.pop()
    if len(paths) == 1:
        attributes["pgqueue.task"] = paths.pop()
    return attributes


def _inject_trace_context(target: Any, span: Span) -> Any:
    """Return a copy of the task or workflow with the current trace context added to its headers.

    A task is left unchanged if the span is not recording or the headers would exceed their size limit.
    """
    if not span.is_recording():
        return target
    carrier: dict[str, str] = {}
    _W3C.inject(carrier)
    traced_tasks: dict[int, Task] = {}
    for task in _get_tasks_to_enqueue(target):
        if id(task) not in traced_tasks:
            traced_tasks[id(task)] = _copy_task_with_trace_headers(task, carrier)
    if not isinstance(target, Workflow):
        return traced_tasks[id(target)]
    return Workflow(
        tuple(
            stage._replace(
                steps=tuple(replace(step, task=traced_tasks[id(step.task)]) for step in stage.steps)
            )
            for stage in target.stages
        )
    )


def _copy_task_with_trace_headers(task: Task, carrier: Mapping[str, str]) -> Task:
    if isinstance(task, PgTask):
        # Either the headers would be too large, or the task is already invalid, which enqueueing reports.
        with suppress(InvalidTask):
            return task.using(headers=carrier)
    return task


def _get_enqueue_result_span_attributes(results: Any) -> dict[str, Any]:
    if (job_id := getattr(results, "id", None)) is not None:
        return {"messaging.message.id": job_id, "pgqueue.job.id": int(job_id)}
    return {"messaging.batch.message_count": len(results)}


def _record_outcome_on_span(span: Span, outcome: AttemptOutcome | None, claimed_job: ClaimedJob) -> None:
    """Record the result of a job attempt on its span: the job's next state and any error type.

    This is the result seen by the thread that ran the job. The database can still reject that result later.
    """
    if claimed_job.outcome_flags.abandoned:
        if not claimed_job.lease_state.cancel_requested:
            _record_error_on_span(span, _get_exception_name(JobTimeout))
    elif outcome is None or claimed_job.lease_state.lost:
        _record_error_on_span(span, _get_exception_name(LeaseLost))
    else:
        span.set_attribute("pgqueue.state", str(outcome.state))
        if outcome.error is not None and outcome.kind != FailureKind.CANCELLED:
            _record_error_on_span(span, outcome.error.exception_class.removeprefix("builtins."))


def _record_error_on_span(span: Span, name: str) -> None:
    span.set_attribute("error.type", name)
    span.set_status(StatusCode.ERROR)


def _get_exception_name(exception_class: type[BaseException]) -> str:
    return (
        exception_class.__qualname__
        if exception_class.__module__ == "builtins"
        else f"{exception_class.__module__}.{exception_class.__qualname__}"
    )
