"""Celery's signatures, chains, groups and chords, implemented with django_pgqueue workflows.

A workflow is flattened to a list of stages, each of which is one signature or one group.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping, Sequence
from copy import copy
from typing import TYPE_CHECKING, Any, Self

from django.core.exceptions import ImproperlyConfigured

import django_pgqueue

from ...backend import PgQueueBackend
from ...serialization import normalize_json, to_tagged_json
from .blocking import run_in_thread_if_called_from_async
from .config import celery_settings
from .options import (
    CALL_OPTIONS,
    apply_countdown_eta_and_expires,
    convert_celery_time_limits,
    reject_unsupported_options,
    to_list,
)
from .request import INPUT_HEADER
from .result import ID_PREFIX_HEADER, AsyncResult, GroupResult, format_task_id

if TYPE_CHECKING:
    from ... import PgTask
    from ...tasks.workflows import Step
    from .task import Task


class Canvas:
    """The base class of Celery's workflow primitives: signatures, chains, groups and chords."""

    options: dict[str, Any]

    def __or__(self, other: Canvas) -> chain:
        return chain(self, other)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.apply_async(args, kwargs)

    def set(self, **options: Any) -> Self:
        """Store options for `apply_async()`, and return this object."""
        self.options.update(options)
        return self

    def on_error(self, callback: Signature) -> Self:
        """Add an error callback that runs if a task fails permanently, and return `self` for chaining."""
        self.options = _merge_options(self.options, {"link_error": callback})
        return self

    def link(self, callback: Signature) -> Signature:
        """Add a signature to call with the result of the last task, and return that signature."""
        self.options = _merge_options(self.options, {"link": callback})
        return callback

    def link_error(self, callback: Signature) -> Signature:
        """Add an error callback that runs if a task fails permanently, and return the callback."""
        self.on_error(callback)
        return callback

    def delay(self, *args: Any, **kwargs: Any) -> Any:
        """Call `apply_async()` with these task arguments and no options."""
        return self.apply_async(args, kwargs)

    def apply_async(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> Any:
        """Enqueue all tasks atomically.

        Args:
            args: Positional arguments to put before those of the first step.
            kwargs: Additional keyword arguments for the first step.
            **options: The options of `Task.apply_async()`.

        Returns:
            The last step's `AsyncResult`, or a `GroupResult` if the last step is a group.

        Raises:
            TypeError: If an option is unsupported, or a task does not accept its arguments.
        """
        if celery_settings.task_always_eager:
            return self.apply(args, kwargs, **options)
        return enqueue_workflow_stages(self.clone(args, kwargs, **options).get_workflow_stages())

    def apply(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> Any:
        """Run the tasks in this process instead of enqueueing them. The arguments are those of
        `apply_async()`.
        """
        previous: Any = None
        for stage in self.clone(args, kwargs, **options).get_workflow_stages():
            inputs = () if previous is None else (previous.get(),)
            results = [signature.apply(inputs) for signature in stage.tasks]
            previous = _build_workflow_stage_result(stage, results, previous)
        return previous

    def clone(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> Canvas:
        """Return a copy with additional arguments and options, as described in `apply_async()`."""
        raise NotImplementedError

    def get_workflow_stages(self) -> list[Signature | group]:
        """Flatten this workflow into a list of sequential stages, each a task signature or a parallel group.

        Options set on the workflow are copied to the signatures that they apply to.
        """
        raise NotImplementedError


class Signature(Canvas):
    """A task with arguments and options, created by the task's `s()`, `si()` or `signature()` method."""

    def __init__(
        self,
        task: Task,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
        *,
        immutable: bool = False,
        **extra_options: Any,
    ) -> None:
        self.type, self.task = task, task.name
        self.args, self.kwargs = tuple(args or ()), dict(kwargs or {})
        self.options = {**(options or {}), **extra_options}
        self.immutable = immutable

    def __eq__(self, other: object) -> bool:
        return vars(self) == vars(other) if isinstance(other, Signature) else NotImplemented

    def __repr__(self) -> str:
        return f"<Signature of {self.task}>"

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        call = self.clone(args, kwargs)
        return self.type(*call.args, **call.kwargs)

    @property
    def tasks(self) -> list[Signature]:
        """A list that contains only this signature, so that it can be handled like a group."""
        return [self]

    def set(self, immutable: bool | None = None, **options: Any) -> Self:
        self.immutable = self.immutable if immutable is None else immutable
        return super().set(**options)

    def apply_async(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> Any:
        call = self.clone(args, kwargs, **options)
        return self.type.apply_async(call.args, call.kwargs, **call.options)

    def apply(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> Any:
        call = self.clone(args, kwargs, **options)
        return self.type.apply(call.args, call.kwargs, **call.options)

    def clone(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> Signature:
        call = copy(self)
        call.options = _merge_options(self.options, options)
        if not self.immutable:
            call.args, call.kwargs = (*(args or ()), *self.args), {**self.kwargs, **(kwargs or {})}
        return call

    def get_workflow_stages(self) -> list[Signature | group]:
        return [self]


class group(Canvas):
    """Tasks that can run concurrently. The next step of a chain receives a list of their results.

    Args:
        *tasks: The signatures, as separate arguments or as one iterable.
        **options: The options of `Task.apply_async()`, for every task.

    Raises:
        TypeError: If a member is not a signature. A group cannot contain chains or other groups.
    """

    def __init__(self, *tasks: Signature | Iterable[Signature], **options: Any) -> None:
        self.tasks: list[Signature] = to_list(tasks[0] if len(tasks) == 1 else tasks)
        self.options = options
        for member in self.tasks:
            if not isinstance(member, Signature):
                raise TypeError(
                    f"Expected a signature, such as task.s(1), not a {type(member).__name__}. Workflows cannot be "
                    "nested. Start the inner workflow from a task instead."
                )

    def clone(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> group:
        return group(task.clone(args, kwargs, **_merge_options(self.options, options)) for task in self.tasks)

    def get_workflow_stages(self) -> list[Signature | group]:
        return [self.clone()]


class chain(Canvas):
    """A Celery-style workflow that runs tasks in order, passing each result to the next task.

    A task whose signature was created by `si()` does not receive the previous result.

    Args:
        *tasks: The signatures, groups or chains, as separate arguments or as one iterable.
        **options: The options of `Task.apply_async()`. `link_error` applies to every step, `link` to the last
            step, and the others to the first step.
    """

    def __init__(self, *tasks: Canvas | Iterable[Canvas], **options: Any) -> None:
        self.tasks: list[Canvas] = to_list(tasks[0] if len(tasks) == 1 else tasks)
        self.options = options

    def clone(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> chain:
        options = _merge_options(self.options, options)
        link = options.pop("link", None)
        steps = [
            task.clone(link_error=options.get("link_error")) if index else task.clone(args, kwargs, **options)
            for index, task in enumerate(self.tasks)
        ]
        if link and steps:
            steps[-1] = steps[-1].clone(link=link)
        return chain(steps)

    def get_workflow_stages(self) -> list[Signature | group]:
        stages = [stage for task in self.clone().tasks for stage in task.get_workflow_stages()]
        for index, next_stage in enumerate(stages[1:]):
            if isinstance(stages[index], group):
                # A failed member cancels the chord's body, so the member must run the body's error callbacks.
                callbacks = [
                    callback
                    for body in next_stage.tasks
                    for callback in to_list(body.options.get("link_error"))
                ]
                stages[index] = stages[index].clone(link_error=callbacks)
        return stages


class chord(Canvas):
    """A group, followed by a task that receives the list of the group's results.

    Args:
        header: A group, or an iterable of signatures.
        body: The final signature. You can instead pass it when enqueueing, as in `chord(header)(body)`.
        **options: The options of `Task.apply_async()`, for every task.
    """

    def __init__(
        self, header: group | Iterable[Signature], body: Canvas | None = None, **options: Any
    ) -> None:
        self.header = header if isinstance(header, group) else group(header)
        self.body, self.options = body, options

    def __call__(self, body: Canvas | None = None, **options: Any) -> Any:
        return chord(self.header, body or self.body, **self.options).apply_async(**options)

    def clone(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> chain:
        if self.body is None:
            raise TypeError("The chord has no body. Use chord(header, body) or chord(header)(body).")
        options = _merge_options(self.options, options)
        body = self.body.clone(**options)
        options.pop("link", None)
        return chain(self.header.clone(args, kwargs, **options), body)

    def get_workflow_stages(self) -> list[Signature | group]:
        return self.clone().get_workflow_stages()


def _merge_options(options: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Combine two sets of call options, keeping each distinct `link` and `link_error` callback of both."""
    merged = {**options, **overrides}
    for name in merged.keys() & {"link", "link_error"}:
        merged[name] = []
        for callback in to_list(options.get(name)) + to_list(overrides.get(name)):
            if callback not in merged[name]:
                merged[name].append(callback)
    return merged


@run_in_thread_if_called_from_async
def enqueue_workflow_stages(stages: Sequence[Signature | group]) -> Any:
    """Enqueue a Celery-style workflow, and return the result object of its last stage.

    The stages run in order. Each is a task signature or a group of parallel tasks.
    """
    headers = {ID_PREFIX_HEADER: secrets.token_hex(8)}
    all_stages = list(stages)
    if stages and isinstance(last := stages[-1], Signature) and last.options.get("link"):
        all_stages[-1:] = [last.clone().set(link=None), group(to_list(last.options["link"]))]
    steps_by_stage = [
        [_signature_to_workflow_step(signature, previous, headers) for signature in stage.tasks]
        for previous, stage in zip([None, *all_stages], all_stages, strict=False)
    ]
    steps = [step for stage_steps in steps_by_stage for step in stage_steps]
    if len(steps) == 1:  # With a unique key, this can return an existing job that has another ID prefix.
        job: Any = steps[0].task.enqueue(*steps[0].args, **steps[0].kwargs)
        task_ids = [format_task_id(job.id, job.headers)]
    else:
        job_ids = (
            django_pgqueue.chain(*map(django_pgqueue.group, steps_by_stage)).enqueue().ids if steps else ()
        )
        task_ids = [format_task_id(job_id, headers) for job_id in job_ids]
    results = map(AsyncResult, task_ids)
    result = None
    for stage in stages:
        result = _build_workflow_stage_result(stage, [next(results) for _ in stage.tasks], result)
    return result


def _build_workflow_stage_result(
    stage: Signature | group, results: list[AsyncResult], parent: AsyncResult | GroupResult | None
) -> AsyncResult | GroupResult:
    for result in results:
        result.parent = parent
    return GroupResult(results, parent) if isinstance(stage, group) else results[0]


def _signature_to_workflow_step(
    signature: Signature, previous: Signature | group | None, headers: Mapping[str, Any]
) -> Step:
    """Convert a Celery task signature to a django_pgqueue workflow step.

    `previous` is the preceding task or group in the chain, whose result the step may receive.
    """
    task, args = signature.type, signature.args
    task.check_importable()
    if not isinstance(backend := task.native_task.get_backend(), PgQueueBackend):
        raise ImproperlyConfigured(
            f"{task.name} cannot be enqueued with {type(backend).__module__}.{type(backend).__name__}. In the TASKS "
            "setting, use django_pgqueue.backend.PgQueueBackend, or django_pgqueue.testing.ImmediateBackend for tests."
        )
    options = {name: value for name, value in signature.options.items() if value not in (None, [])}
    reject_unsupported_options(f"A workflow step of {task.name}", options, CALL_OPTIONS - {"link"})
    headers = {**options.get("headers", {}), **headers}
    if previous is not None and not signature.immutable:
        args = (None, *args)
        headers[INPUT_HEADER] = "results" if isinstance(previous, group) else "result"
    native_task = apply_countdown_eta_and_expires(task.native_task, {"expires": task.expires, **options})
    overrides: dict[str, Any] = {}
    if options.keys() & {"soft_time_limit", "time_limit"}:
        overrides |= convert_celery_time_limits(*task.get_time_limits(options))
    queue = options.get("queue") or task.native_task.queue_name
    if callbacks := group(to_list(options.get("link_error"))).tasks:
        overrides["on_failure"] = _build_error_callback_task(callbacks, queue)
    return native_task.using(
        queue_name=queue, priority=options.get("priority"), headers=headers, **overrides
    ).s(*args, **signature.kwargs)


def _build_error_callback_task(callbacks: list[Signature], queue: str) -> PgTask[..., Any]:
    """Return an `on_failure` task that runs the given Celery error callbacks (`link_error`)."""
    from .callbacks import ERROR_CALLBACKS_HEADER, run_error_callbacks  # Declaring a task needs the settings.

    calls = [
        {
            "task": callback.type.native_task.module_path,
            "args": callback.args,
            "kwargs": callback.kwargs,
            "options": callback.options,
            "immutable": callback.immutable,
        }
        for callback in callbacks
    ]
    # The calls are stored as objects rather than text, so that the admin can redact secrets in them.
    header = to_tagged_json(normalize_json(calls, "link_error", extended_types=True))
    return run_error_callbacks.using(queue_name=queue, headers={ERROR_CALLBACKS_HEADER: header})
