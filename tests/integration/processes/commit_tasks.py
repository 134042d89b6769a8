"""Tasks that insert their job's generation into `written_rows`, each with a different guarantee."""

from django.db import connection

from django_pgqueue import JobContext, task


def insert_row(context: JobContext, kind: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO written_rows VALUES (%s, %s)", [kind, context.generation])


@task(takes_context=True)
def plain(context: JobContext) -> None:
    insert_row(context, "plain")


@task(takes_context=True)
def complete(context: JobContext) -> None:
    with context.complete():
        insert_row(context, "complete")


@task(takes_context=True, transactional=True)
def transactional(context: JobContext) -> None:
    insert_row(context, "transactional")
