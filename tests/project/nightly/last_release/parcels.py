"""What the workers of both versions do."""

from datetime import timedelta

from django.db import connection

from django_pgqueue import JobContext, Limit, Retry, task


@task(takes_context=True)
def send(context: JobContext, number: int) -> None:
    """Write one row for the parcel; every tenth at the second attempt, which may be the other version's."""
    if number % 10 == 0 and context.attempt == 1:
        raise Retry(after=timedelta(0))
    with context.complete(), connection.cursor() as cursor:
        cursor.execute("INSERT INTO sent (number) VALUES (%s)", [number])


@task(takes_context=True, limit=Limit(key="customs", concurrency=3))
def declare(context: JobContext, number: int) -> None:
    """Do the same, three at a time over all workers."""
    with context.complete(), connection.cursor() as cursor:
        cursor.execute("INSERT INTO sent (number) VALUES (%s)", [number])


def enqueue(first: int, last: int) -> None:
    """Enqueue a job for each number; every twentieth has a limit."""
    limited = range(first, last, 20)
    send.enqueue_many([number for number in range(first, last) if number not in limited])
    declare.enqueue_many(limited)
