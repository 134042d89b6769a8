"""Tasks that reach a fenced block after the test has made the database unavailable."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress

from asgiref.sync import sync_to_async
from django.db import OperationalError, close_old_connections, connection, connections, transaction

from django_pgqueue import JobContext, Middleware, RunningAttempt, task

from .notes import note, wait_for_gate


def write(context: JobContext) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO written VALUES (%s)", [context.job_id])


def pause(context: JobContext) -> None:
    connection.ensure_connection()
    note("started", job=context.job_id)
    wait_for_gate("enter")


@contextmanager
def record_exception(context: JobContext) -> Iterator[None]:
    try:
        yield
    except BaseException as error:
        note("raised", job=context.job_id, exception=type(error).__name__)
        raise


@task(takes_context=True)
def enter(context: JobContext, block: str) -> None:
    pause(context)
    with record_exception(context), getattr(context, block)():
        write(context)


@task(takes_context=True)
async def aenter(context: JobContext, block: str) -> None:
    await sync_to_async(enter.func)(context, block)


@task(takes_context=True)
def save_effect(context: JobContext) -> None:
    context.once("effect", pause, context)
    write(context)


@task(takes_context=True)
async def read_effect(context: JobContext) -> None:
    await sync_to_async(pause)(context)
    await context.aonce("effect", int)
    await sync_to_async(write)(context)


@task(takes_context=True, transactional=True)
def transactional(context: JobContext) -> None:
    write(context)


@task()
def connect(alias: str = "default") -> None:
    connections[alias].ensure_connection()


@task()
def query(alias: str = "default", statements: int = 1) -> None:
    for number in range(statements):
        if number:
            note("started")
            wait_for_gate("enter")
        with connections[alias].cursor() as cursor:
            cursor.execute("SELECT 1")


@task()
def query_both() -> None:
    query.func("default")
    query.func("other")


@task()
async def aconnect() -> None:
    await sync_to_async(connect.func)()


@task(takes_context=True)
def enter_in_transaction(context: JobContext, raw: bool) -> None:
    with nullcontext() if raw else transaction.atomic():
        if raw:
            connection.cursor().execute("BEGIN")
        write(context)
        pause(context)
        with context.fence():
            write(context)


@task(takes_context=True)
async def read_effect_with_deadline(context: JobContext) -> None:
    await sync_to_async(pause)(context)
    await asyncio.wait_for(context.aonce("effect", int), 0.5)


@task(takes_context=True, transactional=True)
def roll_back(context: JobContext) -> None:
    connection.cursor().execute("ROLLBACK")
    write(context)


class SchemaMiddleware(Middleware):
    @contextmanager
    def wrap_attempt(self, attempt: RunningAttempt) -> Iterator[None]:
        connection.cursor().execute("SET search_path = acme, public")
        yield


@task(takes_context=True)
def complete_after_django_reconnects(context: JobContext) -> None:
    pause(context)
    with suppress(OperationalError), transaction.atomic():
        write(context)
    connection.ensure_connection()
    with context.complete():
        write(context)


@task(takes_context=True)
def complete_after_closing_connection(context: JobContext, only_if_old: bool) -> None:
    close_old_connections() if only_if_old else connection.close()
    with context.complete():
        write(context)


@task(takes_context=True)
def write_after_completion(context: JobContext) -> None:
    with context.complete():
        write(context)
    write(context)
