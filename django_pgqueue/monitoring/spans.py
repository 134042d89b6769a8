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
from ..log import about, logger
from ..serialization import decode_headers
from ..tasks.base import PgTask
from ..tasks.workflows import Workflow

try:
    from opentelemetry import context, trace
    from opentelemetry.trace import INVALID_SPAN, Link, Span, SpanKind, StatusCode
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError:
    pass  # PgQueueInstrumentor says what to install
else:
    # A job carries the ids of its trace, and no baggage: that may hold anything.
    _W3C = TraceContextTextMapPropagator()

if TYPE_CHECKING:
    from ..jobs.lease import Holding, Lease
    from ..jobs.outcomes import Ending

FLUSH_MILLISECONDS = 2000


class Spans:
    """Makes a span of each call that enqueues within a trace, and of each attempt. Keeps no state of a job."""

    def __init__(self, provider: trace.TracerProvider | None, *, same_trace: bool) -> None:
        self._provider = provider
        self._tracer = trace.get_tracer("django_pgqueue", tracer_provider=provider)
        self._same_trace = same_trace
        self._has_told = False

    def enqueue(self, call: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Enqueue what `args` begin with, and let it carry the span; without a trace to belong to there is none."""
        if not args or not self._is_recording():
            return call(*args, **kwargs)
        wanted, *rest = args
        with self._span("enqueue", SpanKind.PRODUCER, lambda: {"attributes": _of_call(wanted)}) as span:
            with self._harmless():
                wanted = _carrying(wanted, span)
            results = call(wanted, *rest, **kwargs)
            with self._harmless():
                span.set_attributes(_of_results(results))
        return results

    def run(self, attempt: Callable[[Holding], Ending | None], holding: Holding) -> Ending | None:
        """Run a job within a span, which is the current one for its code."""
        with self._span("run", SpanKind.CONSUMER, lambda: self._of_lease(holding.lease)) as span:
            ending = attempt(holding)
            with self._harmless():
                _tell_end(span, ending, holding)
        return ending

    async def arun(
        self, attempt: Callable[[Holding], Awaitable[Ending | None]], holding: Holding
    ) -> Ending | None:
        """Do as `run` for a coroutine function."""
        with self._span("run", SpanKind.CONSUMER, lambda: self._of_lease(holding.lease)) as span:
            ending = await attempt(holding)
            with self._harmless():
                _tell_end(span, ending, holding)
        return ending

    def flush(self) -> None:
        """Send the spans that wait for it, for FLUSH_MILLISECONDS at most."""
        with self._harmless():
            provider = self._provider or trace.get_tracer_provider()
            if (force_flush := getattr(provider, "force_flush", None)) is not None:
                force_flush(FLUSH_MILLISECONDS)

    @contextmanager
    def _span(self, what: str, kind: SpanKind, details: Callable[[], dict[str, Any]]) -> Iterator[Span]:
        """Let a span be the current one for a block; one without effect if none can be made.

        Of an exception it keeps the type alone: message and traceback may hold an argument.
        """
        span: Span = INVALID_SPAN
        token = None
        with self._harmless():
            given = details()
            named = {
                "messaging.system": "pgqueue",
                "messaging.operation.name": what,
                **given.pop("attributes"),
            }
            name = " ".join(filter(None, (what, named.get("messaging.destination.name"))))
            span = self._tracer.start_span(name, kind=kind, attributes=named, **given)
            token = context.attach(trace.set_span_in_context(span))
        try:
            yield span
        except BaseException as error:
            with self._harmless():
                _tell_error(span, _name_of(type(error)))
            raise
        finally:
            with self._harmless():
                if token is not None:
                    context.detach(token)
                span.end()

    def _is_recording(self) -> bool:
        with self._harmless():
            return bool(trace.get_current_span().is_recording())
        return False

    def _of_lease(self, lease: Lease) -> dict[str, Any]:
        """Return what the span of an attempt is made of: a root, or a child of the span that enqueued the job."""
        headers = decode_headers(lease.headers)
        carried = {name: text for name in _W3C.fields if isinstance(text := headers.get(name), str)}
        enqueued = _W3C.extract(carried, context.Context()) if carried else context.Context()
        origin = trace.get_current_span(enqueued).get_span_context()
        return {
            "context": enqueued if self._same_trace else context.Context(),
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
    def _harmless(self) -> Iterator[None]:
        """Go on after an error of OpenTelemetry, whose first is in the log; what interrupts a job goes through."""
        try:
            yield
        except INTERRUPTIONS:
            raise
        except Exception as error:
            if not self._has_told:
                self._has_told = True
                logger.warning(
                    "Spans are missing, for OpenTelemetry raised %s: %s; jobs go on, and this is said once",
                    *(type(error).__name__, first_line(error)),
                    extra=about("tracing_failed"),
                )


def _tasks_of(wanted: Task | Workflow) -> list[Task]:
    if isinstance(wanted, Workflow):
        return [step.task for stage in wanted.stages for step in stage.steps]
    return [wanted]


def _of_call(wanted: Task | Workflow) -> dict[str, Any]:
    """Return the attributes of a call that enqueues; a flow has a queue and a task if its steps have one."""
    tasks = _tasks_of(wanted)
    queues, paths = {task.queue_name for task in tasks}, {task.module_path for task in tasks}
    named = {"messaging.operation.type": "send"}
    if len(queues) == 1:
        named["messaging.destination.name"] = queues.pop()
    if len(paths) == 1:
        named["pgqueue.task"] = paths.pop()
    return named


def _carrying(wanted: Any, span: Span) -> Any:
    """Return the task or flow with the span's context in its headers; as it is where that has no room there."""
    if not span.is_recording():
        return wanted
    carrier: dict[str, str] = {}
    _W3C.inject(carrier)
    made: dict[int, Task] = {}
    for task in _tasks_of(wanted):
        if id(task) not in made:
            made[id(task)] = _with_headers(task, carrier)
    if not isinstance(wanted, Workflow):
        return made[id(wanted)]
    return Workflow(
        tuple(
            stage._replace(steps=tuple(replace(step, task=made[id(step.task)]) for step in stage.steps))
            for stage in wanted.stages
        )
    )


def _with_headers(task: Task, carrier: Mapping[str, str]) -> Task:
    if isinstance(task, PgTask):
        with suppress(InvalidTask):  # too large with them; or invalid in any case, which the call will say
            return task.using(headers=carrier)
    return task


def _of_results(results: Any) -> dict[str, Any]:
    if (job_id := getattr(results, "id", None)) is not None:
        return {"messaging.message.id": job_id, "pgqueue.job.id": int(job_id)}
    return {"messaging.batch.message_count": len(results)}


def _tell_end(span: Span, ending: Ending | None, holding: Holding) -> None:
    """Note how the attempt has ended, as far as its own thread knows: the job's next state, an error's type."""
    if holding.fate.abandoned:
        if not holding.trust.cancel_requested:
            _tell_error(span, _name_of(JobTimeout))
    elif ending is None or holding.trust.lost:
        _tell_error(span, _name_of(LeaseLost))
    else:
        span.set_attribute("pgqueue.state", str(ending.state))
        if ending.error is not None and ending.kind != FailureKind.CANCELLED:
            _tell_error(span, ending.error.exception_class.removeprefix("builtins."))


def _tell_error(span: Span, name: str) -> None:
    span.set_attribute("error.type", name)
    span.set_status(StatusCode.ERROR)


def _name_of(kind: type[BaseException]) -> str:
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"
