"""Each recipient gets one copy, or at most two if the server does not confirm it, over a real SMTP connection."""

import smtplib
import socket
import threading
import time
from collections import Counter
from typing import Any
from unittest.mock import Mock

import pytest
from django.conf import settings
from django.core import mail
from django.core.mail.backends import base, locmem, smtp
from django.test import override_settings

from django_pgqueue import operations
from django_pgqueue.exceptions import JobTimeout
from django_pgqueue.mail import delivery
from django_pgqueue.models import Effect, Failure, Job
from django_pgqueue.testing import run_jobs
from tests.mail.attempts import run_attempts
from tests.mail.smtp_server import MailServer
from tests.support.logs import get_email_error_records

pytestmark = [pytest.mark.compat, pytest.mark.django_db]
ADA, BOB, EVE = TO = ["ada@example.com", "bob@example.com", "eve@example.com"]


def send() -> None:
    mail.EmailMessage("Hi", "Text", None, [f"Ada <{ADA}>"], cc=[BOB], bcc=[EVE]).send()


def retry() -> None:
    operations.retry(Job.objects.get().pk, include_done=True)


@pytest.mark.parametrize("reply", ["451 4.7.1 Greylisted", "452 Too many", "552 5.5.3 Too many", "421 Bye"])
def test_temporary_refusal_is_retried_for_that_recipient_alone(server: MailServer, reply: str) -> None:
    server.recipient_replies = {BOB: reply}
    server.start()
    send()
    assert run_attempts(3) == "scheduled"
    server.recipient_replies = {}
    assert run_attempts() == "done"
    assert server.copies == Counter(TO)
    assert len({envelope.content for envelope in server.envelopes}) == 1


def test_permanent_refusal_fails_the_job_after_the_others_have_a_copy(
    server: MailServer, caplog: Any
) -> None:
    server.recipient_replies = {BOB: f"550 5.1.1 No {BOB}", EVE: "450 Later"}
    server.start()
    send()
    assert run_attempts(1) == "scheduled"
    server.recipient_replies = {}
    assert run_attempts() == "failed"
    assert server.copies == Counter([ADA, EVE])
    assert "1 recipient(s) refused permanently: 550 5.1.1" in Failure.objects.latest("id").message
    assert "@example.com" not in f"{list(Failure.objects.values())} {list(Effect.objects.values())}"
    assert BOB in get_email_error_records(caplog)[0].getMessage()

    retry()
    server.data_replies = ["451 Later"]
    assert run_attempts() == "done"
    assert server.copies == Counter(TO)


def test_retry_after_a_refusal_of_the_message_skips_those_who_have_it(server: MailServer) -> None:
    server.recipient_replies, server.data_replies = {BOB: "450 Later"}, ["250 OK", "554 No"]
    server.start()
    send()
    run_attempts(1)
    server.recipient_replies = {}
    assert run_attempts() == "failed"
    retry()
    assert run_attempts() == "done"
    assert server.copies == Counter(TO)


def test_retry_of_a_done_job_sends_the_message_again(server: MailServer) -> None:
    server.start()
    send()
    run_attempts()
    retry()
    assert run_attempts() == "done"
    assert server.copies == Counter(TO * 2)


@pytest.mark.parametrize(("behavior", "state", "copies"), [(None, "done", 1), ("disconnect", "failed", 2)])
def test_release_after_the_last_transmission_adds_no_copy(
    server: MailServer, behavior: str | None, state: str, copies: int
) -> None:
    server.before_confirming = behavior
    server.start()
    send()
    for count in (copies, copies * 2):
        assert run_attempts() == state
        Job.objects.update(state="ready", attempts=0, finished_at=None)  # The outcome was not saved.
        assert (run_attempts(), server.copies) == (state, Counter(TO * count))
        retry()


def test_retry_of_a_job_that_was_cancelled_after_its_delivery_sends_nothing(server: MailServer) -> None:
    server.start()
    send()
    run_attempts()
    Job.objects.update(state="cancelled")
    retry()
    assert (run_attempts(), server.copies) == ("done", Counter(TO))


def test_refused_transmissions_are_not_counted_as_copies(server: MailServer) -> None:
    server.data_replies = ["451 Later"] * 4
    server.start()
    send()
    assert run_attempts() == "done"
    assert server.copies == Counter(TO)


def test_unconfirmed_message_is_sent_twice(server: MailServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "SMTP_TIMEOUT_SECONDS", 1)
    server.before_confirming = "stall"
    server.start()
    send()
    assert run_attempts() == "failed"
    assert server.copies == Counter(TO * 2)
    assert "may have arrived" in Failure.objects.latest("id").message


def test_greylisted_recipient_outlasts_the_unconfirmed_ones(server: MailServer) -> None:
    server.before_confirming, server.recipient_replies = "disconnect", {BOB: "450 Later"}
    server.start()
    send()
    assert run_attempts(4) == "scheduled"
    server.before_confirming, server.recipient_replies = None, {}
    assert run_attempts() == "failed"
    assert server.copies == {ADA: 2, BOB: 1, EVE: 2}
    retry()
    assert run_attempts() == "done"
    assert server.copies == {ADA: 3, BOB: 1, EVE: 3}


class RaisingSmtpBackend(smtp.EmailBackend):
    error: Any = None

    def send_messages(self, email_messages: Any) -> int:
        super().send_messages(email_messages)
        raise self.error


@pytest.mark.parametrize("error", [RuntimeError, ConnectionRefusedError, JobTimeout, SystemExit])
def test_error_after_the_acceptance_is_only_logged(
    server: MailServer, configure: Any, monkeypatch: pytest.MonkeyPatch, error: Any
) -> None:
    configure(f"{__name__}.RaisingSmtpBackend", port=server.port)
    monkeypatch.setattr(RaisingSmtpBackend, "error", error)
    server.start()
    send()
    assert run_attempts(1) == "done"
    assert server.copies == Counter(TO)


class RaisingMemoryBackend(locmem.EmailBackend):
    def send_messages(self, messages: Any) -> int:
        super().send_messages(messages)
        raise RuntimeError


def test_unknown_error_of_another_backend_causes_at_most_two_copies(configure: Any) -> None:
    configure(f"{__name__}.RaisingMemoryBackend")
    send()
    assert run_attempts() == "failed"
    assert len(mail.outbox) == 2


class WrappingBackend(base.BaseEmailBackend):
    port = 0

    def send_messages(self, email_messages: Any) -> int:
        with smtplib.SMTP("127.0.0.1", self.port, local_hostname="localhost") as client:
            client.sendmail(ADA, TO, b"Text")
        return 1


def test_backend_with_a_hidden_connection_is_retried_through_an_outage(
    server: MailServer, configure: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    configure(f"{__name__}.WrappingBackend")
    monkeypatch.setattr(WrappingBackend, "port", server.port)
    send()
    assert run_attempts(3) == "scheduled"
    server.data_replies = ["451 Later"] * 3
    server.start()
    assert run_attempts(3) == "scheduled"
    server.before_confirming = "disconnect"
    assert run_attempts() == "failed"
    assert server.copies == Counter(TO * 2)


def test_immediate_backend_remembers_the_recipients(server: MailServer) -> None:
    server.recipient_replies = {BOB: "450 Later"}
    server.start()
    tasks = {"default": {**settings.TASKS["default"], "BACKEND": "django_pgqueue.testing.ImmediateBackend"}}
    with override_settings(TASKS=tasks):
        send()
    assert server.copies == Counter([ADA, EVE])


def test_stored_format_of_the_recipients(server: MailServer) -> None:
    server.recipient_replies = {BOB: "550 No", EVE: "450 Later"}
    server.start()
    send()
    run_jobs()
    effect = Effect.objects.latest("id")
    assert (effect.key, effect.result) == (
        "email-1",
        {
            "accepted": ["b5fc85e55755f9e0"],
            "refused": {"5ff860bf1190596c": "550"},
            "unconfirmed": {},
            "outcome": None,
        },
    )


def serve_slowly(listener: socket.socket, received: bytearray, stall: threading.Event | None) -> None:
    """Take one message at up to 2 MB/s, or stop reading it until `stall` is set."""
    client, _ = listener.accept()
    with client:
        client.sendall(b"220 Hello\r\n")
        while command := client.recv(1024).upper():
            if command.startswith(b"DATA"):
                client.sendall(b"354 Go on\r\n")
                if stall is not None:
                    stall.wait(30)
                    return
                while not received.endswith(b"\r\n.\r\n"):
                    if not (chunk := client.recv(32 * 1024)):
                        return
                    received += chunk
                    time.sleep(len(chunk) / 2e6)
            client.sendall(b"250 OK\r\n")


@pytest.mark.slow
@pytest.mark.parametrize("stalls", [False, True])
def test_timeout_limits_a_silence_instead_of_the_upload(
    server: MailServer, monkeypatch: pytest.MonkeyPatch, stalls: bool
) -> None:
    monkeypatch.setattr(delivery, "SMTP_TIMEOUT_SECONDS", 1)
    mail.EmailMessage("Hi", to=[ADA], attachments=[("a.bin", bytes(6_000_000))]).send()
    received, stall = bytearray(), threading.Event()
    with socket.create_server(("127.0.0.1", server.port)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)
        thread = threading.Thread(target=serve_slowly, args=(listener, received, stall if stalls else None))
        thread.start()
        state = run_attempts(1)
        stall.set()
        thread.join()
    assert state == ("scheduled" if stalls else "done")
    assert not Effect.objects.exists() if stalls else len(received) > 8_000_000


def test_message_is_not_completed_unless_its_transmission_is_saved(
    server: MailServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.start()
    send()
    with monkeypatch.context() as patch:
        patch.setattr("django_pgqueue.mail.recipients.RecipientLog._save", Mock(side_effect=RuntimeError))
        assert run_attempts(3) == "scheduled"
    assert run_attempts() == "done"
    assert server.copies == Counter(TO)
