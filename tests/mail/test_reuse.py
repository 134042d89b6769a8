"""An email job uses the SMTP connection of the previous one, but only if that changes nothing else."""

import os
import smtplib
import socket
import threading
import warnings
from collections import Counter
from typing import Any
from unittest.mock import Mock

import pytest
from django.conf import settings
from django.core import mail
from django.core.mail.backends import smtp
from django.test import override_settings
from django.utils.functional import lazy

from django_pgqueue import operations
from django_pgqueue.exceptions import JobTimeout
from django_pgqueue.mail import delivery, reuse
from django_pgqueue.mail import smtp as observer
from django_pgqueue.mail.messages import encode_message
from django_pgqueue.mail.recipients import RecipientLog
from django_pgqueue.models import Failure, Job
from django_pgqueue.testing import run_jobs
from testproject.lab.waiting import until
from tests.mail.attempts import run_attempts
from tests.mail.smtp_server import MailServer

pytestmark = [pytest.mark.compat, pytest.mark.django_db]
ADA, BOB, EVE = "ada@example.com", "bob@example.com", "eve@example.com"
is_email_next = reuse._is_email_next


@pytest.fixture(autouse=True)
def started_server(server: MailServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reuse, "IDLE_SECONDS", 600)
    monkeypatch.setattr(reuse, "_is_email_next", Mock(return_value=True))
    server.start()


def send(*to: str) -> str:
    """Run the first attempt of a message, which replaces any earlier job, and return the job's state."""
    Job.objects.all().delete()
    mail.send_mail("Hi", "Text", None, to)
    run_jobs()
    return Job.objects.get().state


def override_option(name: str, value: Any) -> Any:
    real = settings.MAILERS["real"]
    real = {**real, "OPTIONS": {**real["OPTIONS"], name: value}}
    return override_settings(MAILERS={**settings.MAILERS, "real": real})


def test_messages_share_a_connection_but_not_their_recipients(server: MailServer) -> None:
    assert [send(ADA, BOB), send(ADA), send(EVE)] == ["done"] * 3
    assert [envelope.rcpt_tos for envelope in server.envelopes] == [[ADA, BOB], [ADA], [EVE]]
    assert (server.connection_count, server.quit_count) == (1, 0)


def test_connection_carries_at_most_ten_messages(server: MailServer) -> None:
    mail.send_mass_mail([("Hi", "Text", None, [ADA])] * 21)
    assert len(run_jobs().done) == 21
    assert list(Counter(map(id, server.sessions)).values()) == [10, 10, 1]
    assert server.quit_count == 2


def test_connection_is_kept_only_for_a_waiting_email(server: MailServer, monkeypatch: Any) -> None:
    monkeypatch.setattr(reuse, "_is_email_next", is_email_next)
    for to in (ADA, BOB, EVE):
        mail.send_mail("Hi", "Text", None, [to])
    assert len(run_jobs().done) == 3
    assert (server.connection_count, server.quit_count) == (1, 1)


@pytest.mark.parametrize(
    "behavior", [("DATA", "421 Bye"), ("DATA", "554 Too many messages"), ("MAIL", "stall")]
)
def test_late_refusal_or_silence_costs_no_attempt(
    server: MailServer, monkeypatch: Any, behavior: Any
) -> None:
    monkeypatch.setattr(observer, "REUSE_TIMEOUT_SECONDS", 0.5)
    monkeypatch.setattr(delivery, "SMTP_TIMEOUT_SECONDS", 3600)
    server.after_first_message = behavior
    assert [send(ADA), send(BOB)] == ["done"] * 2
    assert server.copies == Counter([ADA, BOB])
    assert not Failure.objects.exists()


def test_refused_connection_is_retried(configure: Any) -> None:
    def refuse() -> None:
        with listener.accept()[0] as client:
            client.sendall(b"554 Too many connections\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        configure("django.core.mail.backends.smtp.EmailBackend", port=listener.getsockname()[1])
        threading.Thread(target=refuse, daemon=True).start()
        assert send(ADA) == "scheduled"
    assert "Too many connections" in Failure.objects.get().message


def test_idle_connection_is_closed(server: MailServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reuse, "IDLE_SECONDS", 0.01)
    send(ADA)
    until(lambda: server.quit_count == 1, "the connection is closed")
    assert send(BOB) == "done"


def test_old_connection_is_replaced(server: MailServer, monkeypatch: pytest.MonkeyPatch) -> None:
    for seconds in (0, 40, 80, 120):
        monkeypatch.setattr(reuse, "seconds_since_boot", Mock(return_value=seconds))
        send(ADA)
    assert (server.connection_count, server.quit_count) == (2, 1)


@pytest.mark.parametrize(("name", "value"), [("username", "acme"), ("timeout", 7)])
def test_changed_option_closes_the_connection(server: MailServer, name: str, value: Any) -> None:
    send(ADA)
    with override_option(name, value):
        assert send(BOB) == "done"
    assert (server.connection_count, server.quit_count) == (2, 1)


def test_tenants_with_a_lazy_login_do_not_share_a_connection(server: MailServer) -> None:
    tenant = Mock(user="acme")
    with override_option("username", lazy(lambda: tenant.user, str)()):
        send(ADA)
        tenant.user = "globex"
        send(BOB)
    assert server.connection_count == 2


class TenantBackend(smtp.EmailBackend):
    """A subclass, which could choose its login when it connects."""


def test_subclass_gets_its_own_connection(server: MailServer, configure: Any) -> None:
    send(ADA)
    configure(f"{__name__}.TenantBackend", port=server.port)
    assert [send(BOB), send(EVE)] == ["done"] * 2
    assert (server.connection_count, server.quit_count) == (3, 2)


def test_job_of_a_limited_queue_leaves_no_connection(server: MailServer, monkeypatch: Any) -> None:
    monkeypatch.setattr(reuse, "_is_email_next", is_email_next)
    operations.set_queue_concurrency("default", 1)
    for to in (ADA, BOB):
        mail.send_mail("Hi", "Text", None, [to])
    assert len(run_jobs().done) == 2
    assert server.quit_count == 2


def test_delivery_without_a_job_leaves_no_connection(server: MailServer) -> None:
    stored = encode_message(mail.EmailMessage("Hi", to=[ADA]), smtp.EmailBackend)
    delivery.deliver(stored, None, "report", RecipientLog(None))
    assert server.quit_count == 1


def test_immediate_backend_leaves_no_connection(server: MailServer) -> None:
    tasks = {**settings.TASKS["default"], "BACKEND": "django_pgqueue.testing.ImmediateBackend"}
    with override_settings(TASKS={"default": tasks}):
        mail.send_mail("Hi", "Text", None, [ADA])
    assert server.quit_count == 1


@pytest.mark.parametrize("command", ["MAIL", "RCPT"])
@pytest.mark.parametrize("reply", ["disconnect", "421 Bye", "452 Too many messages", "554 Too many messages"])
def test_session_that_takes_no_more_messages_costs_no_attempt(
    server: MailServer, command: str, reply: str, caplog: Any
) -> None:
    server.after_first_message = command, reply
    assert [send(ADA), send(BOB, EVE)] == ["done"] * 2
    assert server.copies == Counter([ADA, BOB, EVE])
    assert not Failure.objects.exists()
    assert "the delivery ended" not in caplog.text


def test_refused_recipient_fails_as_on_a_new_connection(server: MailServer) -> None:
    send(ADA)
    server.recipient_replies = {EVE: "550 5.1.1 No"}
    assert send(BOB, EVE) == "failed"
    assert server.copies == Counter([ADA, BOB])
    assert "1 recipient(s) refused permanently: 550 5.1.1" in Failure.objects.get().message
    assert server.quit_count == 2


def test_unconfirmed_message_is_counted_and_not_repeated_in_its_attempt(server: MailServer) -> None:
    send(ADA)
    server.before_confirming = "disconnect"
    assert send(BOB) == "scheduled"
    assert (server.copies[BOB], server.connection_count) == (1, 1)
    assert run_attempts() == "failed"
    assert server.copies[BOB] == 2


@pytest.mark.parametrize("data", [b"rcpt", b"data", b"\r\n.\r\n"])
def test_connection_is_not_kept_after_a_timeout_in_a_message(
    server: MailServer, monkeypatch: pytest.MonkeyPatch, data: bytes
) -> None:
    def send_and_time_out(client: smtplib.SMTP, text: Any) -> None:
        original(client, text)
        if data in (text if isinstance(text, bytes) else text.lower().encode()):
            client.sock.settimeout(0.1)  # type: ignore[union-attr]
            raise JobTimeout

    send(ADA)
    original = smtplib.SMTP.send
    with monkeypatch.context() as patch:
        patch.setattr(smtplib.SMTP, "send", send_and_time_out)
        assert send(BOB) == "scheduled"
    assert send(EVE) == "done"
    assert server.envelopes[-1].rcpt_tos == [EVE]
    assert server.connection_count == 2


def test_connection_is_closed_if_no_thread_can_start(server: MailServer, monkeypatch: Any) -> None:
    monkeypatch.setattr(threading.Timer, "start", Mock(side_effect=RuntimeError))
    assert send(ADA) == "done"
    assert server.quit_count == 1


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork()")
def test_forked_process_neither_uses_nor_ends_the_connection(server: MailServer) -> None:
    send(ADA)
    with warnings.catch_warnings(action="ignore"):  # Python warns of a fork while there are threads.
        pid = os.fork()
    if pid == 0:
        try:
            reuse.close_idle_connections()
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    assert send(BOB) == "done"
    assert (server.connection_count, server.quit_count) == (1, 0)
