"""A log handler's email arrives whatever happens to the transaction, or the database, of the code that logs."""

import asyncio
import logging
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from django.core import mail
from django.db import DatabaseError, connection, transaction

from django_pgqueue import task
from django_pgqueue.db.sql import ROW_IS_UNCOMMITTED
from django_pgqueue.mail import reports
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.mail.smtp_server import MailServer

pytestmark = pytest.mark.compat
ROOT = "root@example.com"


@pytest.fixture(autouse=True)
def admins(settings: Any) -> None:
    settings.ADMINS = [ROOT]


@pytest.fixture
def database_down(transactional_db: None, server: MailServer) -> Iterator[None]:
    """Point new connections at a loopback port on which nothing listens."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(connection.settings_dict, "HOST", "127.0.0.1")
        patch.setitem(connection.settings_dict, "PORT", MailServer().port)
        yield


def log_error() -> None:
    logging.getLogger("django.request").error("The ledger does not balance")


@pytest.mark.parametrize("is_broken", [False, True])
def test_only_the_report_survives_a_rollback(
    transactional_db: None, server: MailServer, is_broken: bool
) -> None:
    with transaction.atomic():
        mail.mail_admins("ERROR: A new order", "")
        if is_broken:
            with suppress(DatabaseError), connection.cursor() as cursor:
                cursor.execute("SELECT 1 / 0")
        log_error()  # The mail server is down, too.
        transaction.set_rollback(True)
    server.start()
    run_jobs()
    assert [message["Subject"] for message in server.messages] == [
        "[Django] ERROR: The ledger does not balance"
    ]


def test_report_from_an_event_loop_is_enqueued(transactional_db: None, server: MailServer) -> None:
    async def view() -> None:
        log_error()

    asyncio.run(view())
    assert Job.objects.count() == 1


def test_report_is_sent_directly_if_the_database_is_down(database_down: None, server: MailServer) -> None:
    server.start()
    log_error()
    assert server.copies == {ROOT: 1}


def test_logging_does_not_raise_if_the_mail_server_is_down_too(database_down: None, caplog: Any) -> None:
    log_error()
    assert [getattr(record, "event", None) for record in caplog.records].count("email_not_enqueued") == 1


def test_report_is_sent_once_if_the_database_hangs(
    transactional_db: None, server: MailServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reports, "ENQUEUE_TIMEOUT_SECONDS", 0.1)
    server.start()
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("LOCK django_pgqueue_job")
        log_error()
        [thread] = [each for each in threading.enumerate() if each.name == "pgqueue-report"]
    thread.join()
    run_jobs()
    assert server.copies == {ROOT: 1}


def test_report_in_a_test_case_arrives_and_leaves_no_job(db: None, server: MailServer) -> None:
    server.start()
    with transaction.atomic():
        log_error()
        transaction.set_rollback(True)
    assert server.copies == {ROOT: 1}
    assert not Job.objects.exists()


@task
def log_error_in_a_job() -> None:
    log_error()


def test_report_from_a_job_in_a_test_case_uses_its_transaction(db: None, server: MailServer) -> None:
    server.start()
    log_error_in_a_job.enqueue()
    run_jobs(until_idle=True)
    assert server.copies == {ROOT: 1}
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {ROW_IS_UNCOMMITTED} FROM django_pgqueue_job")
        assert cursor.fetchall() == [(True,), (True,)]
