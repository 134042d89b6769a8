"""Tasks that report the state of their database session."""

from contextlib import ExitStack

from django.db import connection, transaction
from django.db.backends.signals import connection_created
from django.db.models import CharField, Func, Value

from django_pgqueue import task
from django_pgqueue.models import Job


def call_function(name, *args, iterator=False):
    """Call a database function through the ORM, so that the statement looks like any other."""
    call = Func(*map(Value, args), function=name, output_field=CharField())
    values = Job.objects.annotate(value=call).values_list("value", flat=True)[:1]
    [value] = values.iterator() if iterator else values
    return value


@task
def select_tenant():
    call_function("select_tenant")
    return call_function("pg_backend_pid")


@task
def read_tenant():
    return {
        "tenant": call_function("current_setting", "app.tenant", True),
        "pid": call_function("pg_backend_pid"),
    }


@task
def read_name(*blocks):
    """Return the `application_name` during the first query in the given nested blocks."""
    connection.ensure_connection()
    raw = connection.connection
    managers = {"atomic": transaction.atomic, "pipeline": raw.pipeline, "psycopg": raw.transaction}
    with ExitStack() as stack:
        for block in blocks:
            if block in managers:
                stack.enter_context(managers[block]())
        if "serializable" in blocks:
            connection.cursor().execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        return call_function("current_setting", "application_name", iterator="iterator" in blocks)


def rename(connection, **kwargs):
    connection.cursor().execute("SET application_name = 'shop'")


@task
def connect_renaming_receiver():
    connection_created.connect(rename)
