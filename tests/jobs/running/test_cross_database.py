"""A fenced block can read from any database, but can only write to the queue's database."""

import pytest
from django.core.management import call_command
from django.db import connections
from django.db.backends.signals import connection_created
from psycopg import sql

from django_pgqueue import task
from django_pgqueue.exceptions import CrossDatabaseWrite
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.running.cross_database import is_read_only_sql
from django_pgqueue.models import Failure, Job
from django_pgqueue.testing import assert_idempotent
from testproject.shop.models import Order
from tests.jobs.running.fenced_writes import create_order, for_fence_and_complete, order_numbers
from tests.support.jobs import row
from tests.support.leases import build_job_context

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@for_fence_and_complete
def test_writing_to_another_database_rolls_back_the_transaction(block, context):
    with (
        pytest.raises(CrossDatabaseWrite, match=r"'other'.*queue is in 'default'"),
        getattr(context, block)(),
    ):
        create_order()
        create_order("2", using="other")
    assert order_numbers() == order_numbers("other") == set()
    assert row(context.job_id).state == "running"
    create_order("3", using="other")  # Allowed outside the block.
    assert order_numbers("other") == {"3"}


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO shop_order (number) VALUES ('x')",
        "  \n update shop_order SET number = 'x'",
        "WITH x AS (DELETE FROM shop_order RETURNING 1) SELECT * FROM x",
        "SELECT id FROM shop_order FOR UPDATE",
        "SELECT id FROM shop_order FOR NO KEY UPDATE",
        "TRUNCATE shop_order CASCADE",
        "EXPLAIN ANALYZE DELETE FROM shop_order",
        "/* a comment */ DELETE FROM shop_order",
        "SAVEPOINT s",
    ],
)
def test_sql_that_may_write_to_another_database_raises_before_execution(statement, context):
    with pytest.raises(CrossDatabaseWrite), context.fence(), connections["other"].cursor() as cursor:
        cursor.execute(statement)


def test_reads_of_another_database_are_allowed(context):
    create_order("far", using="other")
    with context.complete():
        create_order(Order.objects.using("other").get().number)
    assert order_numbers() == {"far"}


def test_write_to_default_database_raises_if_queue_uses_another_database():
    job_id = Job.objects.using("other").create(task="shop.tasks.nothing").pk
    (lease,) = claim.claim(worker="A", using="other")
    context = build_job_context(lease, using="other")
    with pytest.raises(CrossDatabaseWrite, match=r"'default'.*queue is in 'other'"), context.fence():
        create_order()
    with context.complete():
        create_order("2", using="other")
    assert (order_numbers(), order_numbers("other")) == (set(), {"2"})
    assert Job.objects.using("other").get(pk=job_id).state == "done"


READ_ONLY_STATEMENTS = [
    "SELECT 1",
    "/* a comment; */ SELECT 1",
    "-- a comment's quote\nSELECT 1",
    "WITH x AS (SELECT 1 AS n) SELECT n FROM x",
    "VALUES (1), (2)",
    "(SELECT 1) UNION (SELECT 2)",
    "TABLE shop_order",
    "SHOW server_version",
    "EXPLAIN (COSTS OFF) SELECT 1",
    "SELECT 'it''s no; DELETE' AS \"update\", $$ DELETE $$, $x$ ' $x$;",
    b"SELECT 1",
    sql.SQL("SELECT {}").format(sql.Literal("an UPDATE")),
    sql.SQL("TABLE ") + sql.Identifier("shop_order"),
]


@pytest.mark.parametrize("statement", READ_ONLY_STATEMENTS, ids=str)
def test_read_only_sql_on_other_database_is_allowed(statement, context):
    with context.fence(), connections["other"].cursor() as cursor:
        cursor.execute(statement)
        cursor.fetchall()


def test_connection_created_receiver_can_configure_other_database(context):
    def prepare(sender, connection, **kwargs):
        with connection.cursor() as cursor:
            cursor.execute("SET search_path TO public")

    connections["other"].close()
    connection_created.connect(prepare)
    try:
        with context.complete():
            assert not Order.objects.using("other").exists()
    finally:
        connection_created.disconnect(prepare)


@task(takes_context=True)
def read_other_database_in_block(context):
    with context.complete():
        create_order(f"copy of {Order.objects.using('other').count()}")


@pytest.mark.parametrize(
    "run",
    [read_other_database_in_block.func, lambda context: assert_idempotent(read_other_database_in_block)],
    ids=["complete", "assert_idempotent"],
)
def test_guard_is_removed_although_a_receiver_adds_a_wrapper_in_the_block(context, run, monkeypatch):
    other = connections["other"]

    def trace(execute, *args):
        return execute(*args)

    def add_wrapper(connection, **kwargs):
        if connection is other:
            connection.execute_wrappers.append(trace)

    other.close()
    monkeypatch.setattr(other, "execute_wrappers", [])
    connection_created.connect(add_wrapper)
    try:
        run(context)
    finally:
        connection_created.disconnect(add_wrapper)
    create_order("after the block", using="other")
    assert trace in other.execute_wrappers


def test_queryset_reads_on_other_database_are_allowed(context):
    create_order("far", using="other")
    orders = Order.objects.using("other").values_list("number", flat=True)
    with context.complete():
        assert list(orders.union(orders.filter(number="near")).order_by()) == ["far"]
        assert list(orders.iterator()) == ["far"]
        assert orders.explain()
        assert orders.filter(number="far").exists()


@pytest.mark.parametrize(
    "statement",
    [
        b"DELETE FROM shop_order",
        sql.SQL("DELETE FROM {}").format(sql.Identifier("shop_order")),
        "SELECT 1; DELETE FROM shop_order",
        "SELECT * INTO another FROM shop_order",
        "(WITH x AS (INSERT INTO shop_order (number) VALUES ('1') RETURNING 1) SELECT 1)",
        "SELECT '' /* ' */; DELETE FROM shop_order WHERE number <> ''",
        "SELECT 'without an end",
        "EXPLAIN ANALYZE CREATE TABLE another AS SELECT 1",
    ],
    ids=str,
)
def test_obfuscated_cross_database_write_raises(statement, context):
    with (
        pytest.raises(CrossDatabaseWrite, match="'other'"),
        context.fence(),
        connections["other"].cursor() as cursor,
    ):
        cursor.execute(statement)


def test_sql_begin_statement_is_not_treated_as_a_write():
    assert is_read_only_sql("BEGIN")
    assert not is_read_only_sql("BEGIN; DELETE FROM shop_order")


@task(transactional=True, max_attempts=5)
def lock_rows_in_other_database():
    list(Order.objects.using("other").select_for_update())


def test_select_for_update_on_other_database_fails_job_without_retry():
    """Django's error would only report a missing transaction, and the job would be retried four times."""
    job_id = int(lock_rows_in_other_database.enqueue().id)
    call_command("runworker", "--batch", verbosity=0)
    assert (row(job_id).state, row(job_id).attempts) == ("failed", 1)
    failure = Failure.objects.get()
    assert failure.exception_class == "django_pgqueue.exceptions.CrossDatabaseWrite"
    assert "select_for_update" in failure.message
    assert "covers only the queue's database, 'default'" in failure.message
