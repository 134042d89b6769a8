"""Answer Celery's remote control commands from the queue's tables, in the process that sends them."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial, reduce
from operator import or_
from typing import Any

from celery import states
from django.db import transaction
from django.db.models import Q, QuerySet
from kombu.exceptions import KombuError

from ... import operations
from ...constants import CELERY_MESSAGE_ARGUMENT, EXTERNAL_ID_HEADER, WAITING_STATES, State
from ...db.routing import get_backend_databases
from ...db.sql import select_ids
from ...jobs.callbacks import skip_callbacks_on_cancellation
from ...models import Job
from ...models.querysets import match_indexed_header
from ...monitoring.workers import WorkerHealth, WorkerStatus
from . import internals
from .conf import PREFIX, REPORT_END_TASK, get_app, get_backend
from .lifecycle import build_node_name
from .messages import RawMessage, decode_message, list_stamps, open_message
from .publishing import call_with_database
from .revocations import record_revocations

ACTOR = "celery"
MAX_LISTED_JOBS = 1000
REVOKE_BATCH_SIZE = 100
_IS_RESERVED = Q(state=State.RUNNING, attempts=0)

# A function that returns one worker's reply, given the worker and the alias of its database.
Reply = Callable[[WorkerStatus, str], object]


def run_command(command: Mapping[str, Any]) -> list[dict[str, object]]:
    """Carry out a command. If it asks for replies, return a `{node name: reply}` dictionary for each live worker.

    Raise NotImplementedError if the command is not supported.
    """
    method = command["method"]
    if method not in COMMANDS:
        raise NotImplementedError(
            f"django_pgqueue does not support Celery's {method} command. Use the admin or `manage.py pgqueue`."
        )

    def run() -> list[dict[str, object]]:
        reply = COMMANDS[method](**command["arguments"])
        nodes = _find_nodes(command["destination"]) if command.get("reply_to") else {}
        return [{name: reply(*node)} for name, node in nodes.items()]

    return call_with_database(run, _get_databases()[0])


def _find_nodes(destination: Sequence[str] | None) -> dict[str, tuple[WorkerStatus, str]]:
    """Return the live workers and their databases by node name.

    A destination may also be Celery's default name for a host, or use the name given with `--worker-id`.
    """
    nodes: dict[str, tuple[WorkerStatus, str]] = {}
    for using in _get_databases():
        for worker in operations.worker_status(using=using):
            if worker.health == WorkerHealth.DEAD:
                continue
            prefixes = (worker.id, worker.id.rpartition("-")[0], "celery")
            names = [build_node_name(prefix, worker.host) for prefix in prefixes]
            for name in set(names).intersection(destination or names[:1]):
                nodes.setdefault(name, (worker, using))
    return nodes


def _get_databases() -> Sequence[str]:
    return get_backend_databases(get_backend().conf)


def _get_jobs(using: str) -> QuerySet[Job]:
    return Job.objects.using(using).filter(task__startswith=f"{PREFIX}:", headers__has_key=EXTERNAL_ID_HEADER)


def _get_message(job: Job) -> RawMessage:
    return decode_message(job.payload["kwargs"][CELERY_MESSAGE_ARGUMENT])


# Queues.


def count_due_jobs(queue: str) -> int:
    """Return the number of jobs in a queue that are waiting for a worker."""
    using = get_backend().database
    jobs = Job.objects.using(using).filter(queue=queue, state=State.READY)
    return call_with_database(jobs.exclude(task=f"{PREFIX}:{REPORT_END_TASK}").count, using)


def purge(queue: str) -> int:
    """Cancel the Celery jobs that are waiting in a queue, and return their number."""
    using = get_backend().database
    jobs = _get_jobs(using).filter(queue=queue, state__in=WAITING_STATES)
    return call_with_database(partial(_cancel_unstarted_jobs, jobs, report=False), using)


def _cancel_unstarted_jobs(jobs: QuerySet[Job], *, report: bool = True) -> int:
    # The lock keeps a job from starting first, in which case cancelling would terminate it.
    with transaction.atomic(using=jobs.db):
        ids = list(jobs.select_for_update(skip_locked=True).values_list("pk", flat=True))
        if not report:  # Only a chord's members, which cannot be retried, must still be reported.
            locked = Job.objects.using(jobs.db).filter(pk__in=select_ids(ids))
            skip_callbacks_on_cancellation(locked.exclude(payload__has_key="retry_refusal"))
        return operations.cancel(ids, by=ACTOR, using=jobs.db).changed


# Revoking.


def _revoke(task_id: str | Sequence[str], terminate: bool = False, **kwargs: Any) -> Reply:
    task_ids = task_id if isinstance(task_id, list | tuple) else [task_id]
    celery_ids = [str(each) for each in task_ids]
    # Celery's worker finds no running task for an ID of another type, such as a UUID.
    ids_to_terminate = {each for each in task_ids if terminate and isinstance(each, str)}
    running_ids = set()
    for using in _get_databases():
        record_revocations(celery_ids, using=using)
        for start in range(0, len(celery_ids), REVOKE_BATCH_SIZE):
            batch = celery_ids[start : start + REVOKE_BATCH_SIZE]
            matches = [match_indexed_header(EXTERNAL_ID_HEADER, celery_id) for celery_id in batch]
            jobs = _get_jobs(using).filter(reduce(or_, matches))
            _cancel_unstarted_jobs(jobs.filter(Q(state__in=WAITING_STATES) | _IS_RESERVED))
            # A reserved job whose cancellation has been requested can no longer start.
            running = jobs.filter(state=State.RUNNING).exclude(
                _IS_RESERVED, cancel_requested_at__isnull=False
            )
            for pk, headers in running.values_list("pk", "headers"):
                running_id = (headers or {})[EXTERNAL_ID_HEADER]
                running_ids.add(running_id)
                if running_id in ids_to_terminate:
                    operations.cancel([pk], force=True, by=ACTOR, using=using)
    # The result says so immediately, even if no worker is running. A worker later tells the task's chord and receivers.
    result_backend = internals.get_current_app().backend
    if internals.stores_results(result_backend):
        for celery_id in celery_ids:
            if celery_id not in running_ids and result_backend.get_state(celery_id) in (
                states.PENDING,
                states.RETRY,
            ):
                result_backend.mark_as_revoked(celery_id, "revoked")
    return lambda worker, using: {"ok": f"revoked {', '.join(celery_ids)}"}


def _revoke_by_stamps(
    headers: Mapping[str, Any] | list[str], terminate: bool = False, **kwargs: Any
) -> Reply:
    stamps = headers if isinstance(headers, list) else list_stamps(headers)  # The command line passes a list.
    for using in _get_databases():
        record_revocations(stamps, using=using)
        for job in _get_jobs(using).filter(state=State.RUNNING) if terminate else ():
            if set(stamps).intersection(list_stamps(_get_message(job)["headers"].get("stamps"))):
                operations.cancel(job, force=True, by=ACTOR)
    outcome = "revoked" if terminate else "flagged as revoked, but not terminated"
    return lambda worker, using: {"ok": f"headers {headers} {outcome}"}


# Inspecting.


def _describe_job(job: Job, worker: WorkerStatus, *, safe: bool = False) -> dict[str, Any]:
    message = _get_message(job)
    headers = message["headers"]
    args, kwargs = headers.get("argsrepr"), headers.get("kwargsrepr")
    # This runs in any process, such as a web server, so it deserializes only JSON.
    if not safe:
        with suppress(KombuError):
            args, kwargs, _ = open_message(message, accept={"application/json"}).payload
    is_running = job.state == State.RUNNING and job.attempts > 0 and job.last_attempted_at is not None
    return {
        "id": headers["id"],
        "name": headers.get("shadow") or headers["task"],
        "type": headers["task"],
        "args": args,
        "kwargs": kwargs,
        "hostname": build_node_name(worker.id, worker.host),
        "time_start": job.last_attempted_at.timestamp() if is_running and job.last_attempted_at else None,
        "acknowledged": is_running and job.max_attempts == 1,
        "delivery_info": {
            **message["properties"]["delivery_info"],
            "priority": message["properties"].get("priority"),
        },
        "worker_pid": worker.pid if is_running else None,
    }


def _list_claimed_jobs(worker: WorkerStatus, using: str, *, which: Q, safe: bool) -> list[dict[str, Any]]:
    jobs = _get_jobs(using).filter(which, state=State.RUNNING).defer("payload").order_by("pk")
    return [_describe_job(job, worker, safe=safe) for job in jobs if job.worker_ids[-1:] == [worker.id]]


def _list_scheduled_jobs(**kwargs: Any) -> Reply:
    """Report each job that has an ETA once, as if the first worker that serves its queue had reserved it."""
    seen: set[tuple[str, int]] = set()

    def iter_jobs(worker: WorkerStatus, using: str) -> Iterator[dict[str, Any]]:
        for job in (
            _get_jobs(using).filter(state=State.SCHEDULED).order_by("run_after", "pk")[:MAX_LISTED_JOBS]
        ):
            if worker.serves(job.queue) and (using, job.pk) not in seen:
                seen.add((using, job.pk))
                yield {
                    "eta": job.run_after.isoformat(),
                    "priority": job.priority,
                    "request": _describe_job(job, worker),
                }

    return lambda worker, using: list(iter_jobs(worker, using))


def _list_queues(worker: WorkerStatus, using: str) -> list[dict[str, Any]]:
    names = {*get_app().amqp.queues, *worker.queues} - {"*"}
    return [{"name": name, "routing_key": name} for name in sorted(names) if worker.serves(name)]


def _list_task_names(worker: WorkerStatus, using: str) -> list[str]:
    app = get_app()
    internals.import_task_modules(app)
    return sorted(name for name in app.tasks if not name.startswith("celery."))


def _get_stats(worker: WorkerStatus, using: str) -> dict[str, Any]:
    uptime = round((worker.seen_at - worker.started_at).total_seconds())
    return {"pid": worker.pid, "uptime": uptime, "pool": {"max-concurrency": worker.concurrency}, "total": {}}


# Each function takes the command's arguments, carries out the command and returns a Reply.
COMMANDS: dict[str, Callable[..., Reply]] = {
    "revoke": _revoke,
    "terminate": partial(_revoke, terminate=True),
    "revoke_by_stamped_headers": _revoke_by_stamps,
    "ping": lambda **kwargs: lambda worker, using: {"ok": "pong"},
    "active": lambda safe=False, **kwargs: partial(_list_claimed_jobs, which=~_IS_RESERVED, safe=safe),
    "reserved": lambda safe=False, **kwargs: partial(_list_claimed_jobs, which=_IS_RESERVED, safe=safe),
    "scheduled": _list_scheduled_jobs,
    "active_queues": lambda **kwargs: _list_queues,
    "registered": lambda **kwargs: _list_task_names,
    "stats": lambda **kwargs: _get_stats,
}
