"""Tests for telling the statements that may change a session from those that cannot."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.contrib.auth.models import Group, User
from django.db import connection, models, transaction
from django.db.models import Count, F, Func, Q, Value
from psycopg import sql

from django_pgqueue import JobContext, chain, group, operations, task
from django_pgqueue.db.session_state import Session, get_session, is_familiar_statement, names_custom_setting
from django_pgqueue.db.sessions import CURRENT_TRACKER, configure_worker_connections
from django_pgqueue.models import Job
from testproject.shop.models import Order
from tests.support.concurrency import DatabaseThread
from tests.worker.batches import run_worker

pytestmark = [pytest.mark.compat, pytest.mark.django_db(transaction=True)]


@pytest.mark.parametrize(
    "statement",
    [
        "SET search_path = acme",
        "/* tenant */ SET ROLE acme",
        "SELECT choose_tenant(1)",
        "SELECT * FROM shop_order",
        "SELECT set_config('app.tenant', name, false) FROM \"tenant\"",
        'SELECT pg_try_advisory_lock(id) FROM "tenant"',
        'SELECT * INTO TEMP scratch FROM "tenant"',
        'WITH copied AS (SELECT 1) SELECT *\nINTO\nscratch FROM "tenant"',
        "UPDATE pg_settings SET setting = 'acme' WHERE name = 'search_path'",
        'DELETE FROM "tenant"; SET search_path = acme',
        "SET LOCAL work_mem = '1MB'; LISTEN news",
        "CREATE TEMP TABLE scratch AS SELECT * FROM django_pgqueue_job",
        'DECLARE own CURSOR WITH HOLD FOR SELECT * FROM "tenant"',
        "CALL choose_tenant()",
        b'SELECT * FROM "tenant"',
        sql.SQL('SELECT * FROM "tenant"'),
    ],
)
def test_unfamiliar_statement_counts_as_a_change(statement: object) -> None:
    assert not is_familiar_statement(statement)


@pytest.mark.parametrize(
    "statement",
    [
        'SELECT "advisory_locked", "printout" FROM "app_dataset_config"',
        "SET LOCAL work_mem = '1MB';",
        "\tUPDATE\n  stock SET amount = 0;\n",
        "insert into stock values (1)",
    ],
)
def test_plain_statement_is_no_change_despite_its_names_and_layout(statement: str) -> None:
    assert is_familiar_statement(statement)


@pytest.mark.parametrize(
    ("statement", "params", "expected"),
    [
        ("SET app.tenant = 1", None, True),
        ("/* a */ set\nlocal app.tenant TO 1", None, True),
        ('SET SESSION "app.tenant" = 1', None, True),
        (b"RESET app.tenant", None, True),
        (sql.SQL("SET {} = 1").format(sql.Identifier("app", "tenant")), None, True),
        ("SELECT pg_catalog.set_config('app.tenant', %s, true)", ["acme"], True),
        ("SELECT set_config(%s, %s, true)", ["app.tenant", "acme"], True),
        ("SELECT set_config(%(name)s, '', true)", {"name": "app.tenant"}, True),
        ("SELECT set_config(%s, %s, true)", None, True),
        ("SELECT set_config('app' || '.tenant', '', true)", None, True),
        ("SELECT set_config(name, value, true) FROM wanted", None, True),
        ("SELECT set_config(%s, %s, true)", ["statement_timeout", "1.5"], False),
        ("SELECT set_config( 'search_path', %s, true)", ["a.b"], False),
        ("SET LOCAL work_mem = '1.5MB'", None, False),
        ("SELECT current_setting('app.tenant', true)", None, False),
        ('UPDATE "a" SET "b" = "a"."c" WHERE "dataset"."id" = %s', ["app.tenant"], False),
    ],
)
def test_custom_setting_is_recognized(statement: object, params: object, expected: bool) -> None:
    assert names_custom_setting(statement, params) is expected


def changes_session(work: Callable[[], object]) -> bool:
    def body() -> bool:
        connection.ensure_connection()
        work()
        session = get_session(connection)
        assert session is not None
        assert session.needs_reset == (session.change is not None)
        return session.needs_reset

    with configure_worker_connections(lease=timedelta(seconds=30), name="pgqueue test"):
        return bool(DatabaseThread(body).result())


def use_the_orm() -> None:
    orders = Order.objects.all()
    order, _ = orders.get_or_create(number="1; set_config", amount=1)
    orders.bulk_create(Order(number=str(number), amount=1) for number in range(3))
    orders.bulk_update([order], ["amount"])
    orders.update(amount=F("amount") + 1)
    orders.exists(), orders[:2].count(), list(orders.iterator()), list(orders.union(orders))
    list(orders.values("customer").annotate(temperature=Count("pk"), pinto=Value(1)))
    models.CheckConstraint(condition=Q(amount__gt=0), name="positive").validate(Order, order)
    with transaction.atomic():
        list(orders.select_for_update())
        connection.cursor().execute("SET LOCAL work_mem = '1MB'")
        with transaction.atomic():
            transaction.set_rollback(True)
    User.objects.create(username="ada").groups.add(Group.objects.create(name="staff"))
    User.objects.all().delete()
    assert connection.is_usable()


def test_orm_statements_leave_session_unchanged() -> None:
    assert not changes_session(use_the_orm)


def copy_rows() -> None:
    with connection.cursor().copy("COPY (SELECT set_config('app.tenant', 'acme', false)) TO STDOUT") as copy:
        list(copy)


SET_TENANT = "SELECT set_config('app.tenant', %s, false)"
CHANGES: dict[str, Callable[[], Any]] = {
    "executemany": lambda: connection.cursor().executemany(SET_TENANT, [["acme"]]),
    "callproc": lambda: connection.cursor().callproc("pg_advisory_lock", [7]),
    "stream": lambda: list(connection.connection.cursor().stream(SET_TENANT, ["acme"])),
    "copy": copy_rows,
    "psycopg connection": lambda: connection.connection.execute(SET_TENANT, ["acme"]),
    "named cursor": lambda: connection.connection.cursor("own", withhold=True).execute("VALUES (1)").close(),
    "ORM function": lambda: list(Order.objects.annotate(lock=Func("pk", function="pg_advisory_lock"))),
}


@pytest.mark.parametrize("way", CHANGES)
def test_change_is_detected_in_every_way_of_running_sql(way: str) -> None:
    assert changes_session(CHANGES[way])


@task
def noop(number: int = 0) -> None:
    pass


@task(takes_context=True)
def use_the_queue(context: JobContext) -> None:
    later = noop.using(run_after=timedelta(hours=1))
    result = later.enqueue()
    result.refresh()
    with pytest.raises(TimeoutError):
        result.wait(timeout=timedelta(milliseconds=10))
    later.enqueue_many(range(3))
    later.using(unique_key="{number}").enqueue_many(range(3))
    later.using(unique_key="{number}").enqueue(1)
    chain(group(later.s(1), later.s(2)), later.s(3)).enqueue()
    operations.move(result.id, queue="default")
    operations.cancel(result.id)
    operations.retry(result.id)
    operations.cancel(Job.objects.exclude(pk=context.job_id))
    (
        operations.queue_status(),
        operations.overview(),
        operations.limit_status(["key"]),
        operations.worker_status(),
    )
    assert context.results == []
    context.once("effect", int)
    with context.fence():
        context.progress(0.5)
    with context.complete():
        later.enqueue()


def test_statements_of_the_queue_leave_session_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    statements: list[object] = []

    def record(session: Session, cursor: object, statement: object, params: object = None) -> None:
        if CURRENT_TRACKER.get() is not None:  # Only jobs have a tracker.
            statements.append(statement)

    monkeypatch.setattr(Session, "prepare_for", record)
    result = use_the_queue.enqueue()
    run_worker("--concurrency", "1")
    result.refresh()
    assert (result.status, result.errors) == ("SUCCESSFUL", [])
    assert len(statements) > 30
    assert [statement for statement in statements if not is_familiar_statement(statement)] == []
