"""A subclass of the SMTP backend may send further messages, and each of them arrives once."""

import smtplib
from collections import Counter
from contextlib import suppress
from hashlib import sha256
from typing import Any

import pytest
from django.core import mail
from django.core.mail.backends import smtp

from django_pgqueue import operations
from django_pgqueue.models import Effect, Failure, Job
from tests.mail.attempts import run_attempts
from tests.mail.backends import LOCMEM, SMTP, send_directly
from tests.mail.smtp_server import MailServer

pytestmark = [pytest.mark.compat, pytest.mark.django_db]
ADA, BOB, ARCHIVE, JOERG = "ada@example.com", "bob@example.com", "archive@example.com", "jörg@example.com"


class OnlyOnce(dict[str, str]):
    get: Any = dict.pop


class ArchivingBackend(smtp.EmailBackend):
    def send_messages(self, email_messages: Any) -> int:
        count = super().send_messages(email_messages)
        super().send_messages([mail.EmailMessage("Copy", to=[ARCHIVE])])
        return count


@pytest.fixture
def archiving(server: MailServer, configure: Any) -> None:
    configure(f"{__name__}.ArchivingBackend", port=server.port)
    server.start()


def get_subjects(server: MailServer) -> list[str]:
    return [message["Subject"] for message in server.messages]


@pytest.mark.usefixtures("archiving")
@pytest.mark.parametrize("to", [[ADA], [ARCHIVE], [ADA, "Archive <ARCHIVE@example.com>"]])
class TestArchiveCopy:
    @pytest.mark.nightly_variants
    @pytest.mark.parametrize(
        ("replies", "subjects"),
        [
            ([], ["Hi", "Copy"]),
            (["451 Later"], ["Hi", "Hi", "Copy"]),
            (["250 OK", "451 Later"], ["Hi", "Copy", "Copy"]),
        ],
    )
    def test_only_a_refused_message_is_repeated(
        self, server: MailServer, to: list[str], replies: list[str], subjects: list[str]
    ) -> None:
        server.data_replies = [*replies]
        mail.send_mail("Hi", "Text", None, to)
        assert (run_attempts(), get_subjects(server)) == ("done", subjects)

    def test_copy_outlasts_an_outage(self, server: MailServer, to: list[str]) -> None:
        server.data_replies = ["250 OK", "451 Later"]
        mail.send_mail("Hi", "Text", None, to)
        run_attempts(1)
        server.stop()
        assert run_attempts(1) == "scheduled"
        server.start()
        assert (run_attempts(), get_subjects(server)) == ("done", ["Hi", "Copy", "Copy"])

    def test_operator_retries_the_refused_copy_and_then_repeats_both(
        self, server: MailServer, to: list[str]
    ) -> None:
        server.after_first_message = "RCPT", "550 No"
        mail.send_mail("Hi", "Text", None, to)
        assert run_attempts() == "failed"
        server.after_first_message = None
        for subjects in (["Hi", "Copy"], ["Hi", "Copy"] * 2):
            operations.retry(Job.objects.get().pk, include_done=True)
            assert (run_attempts(), get_subjects(server)) == ("done", subjects)


def test_greylisted_recipient_gets_the_message_although_the_copy_has_arrived(
    server: MailServer, archiving: None
) -> None:
    server.recipient_replies = OnlyOnce({ARCHIVE: "450 Later"})
    mail.send_mail("Hi", "Text", None, [ADA, ARCHIVE])
    assert run_attempts() == "done"
    assert get_subjects(server) == ["Hi", "Copy", "Hi"]
    assert [each.rcpt_tos for each in server.envelopes] == [[ADA], [ARCHIVE], [ARCHIVE]]


def test_stored_format_of_a_second_message(server: MailServer, archiving: None) -> None:
    server.data_replies = ["250 OK", "451 Later"]
    mail.send_mail("Hi", "Text", None, [ARCHIVE])
    run_attempts(1)
    key = sha256(ARCHIVE.encode()).hexdigest()[:16]
    expected = {"added": [f"{key}-2"], "accepted": [key], "refused": {}, "unconfirmed": {}, "outcome": None}
    assert Effect.objects.latest("id").result == expected


class RepeatingBackend(smtp.EmailBackend):
    def send_messages(self, email_messages: Any) -> int:
        try:
            return super().send_messages(email_messages)
        except OSError:
            return super().send_messages(email_messages)


@pytest.mark.parametrize("refusals", [1, 2, 3])
def test_subclass_that_repeats_a_refused_message_sends_one_copy(
    server: MailServer, configure: Any, refusals: int
) -> None:
    configure(f"{__name__}.RepeatingBackend", port=server.port)
    server.data_replies = ["451 Later"] * refusals
    server.start()
    mail.send_mail("Hi", "Text", None, [ADA])
    assert (run_attempts(), server.copies) == ("done", Counter([ADA]))


def test_repeat_for_a_greylisted_recipient_skips_the_others(server: MailServer, configure: Any) -> None:
    configure(f"{__name__}.RepeatingBackend", port=server.port)
    server.recipient_replies, server.data_replies = OnlyOnce({BOB: "450 Later"}), ["250 OK", "451 Later"]
    server.start()
    mail.send_mail("Hi", "Text", None, [ADA, BOB])
    assert (run_attempts(), server.copies) == ("done", Counter([ADA, BOB]))


@pytest.mark.parametrize("html", [None, "<p>Text</p>"])
@pytest.mark.parametrize(
    ("backend", "data_replies", "attempts"),
    [
        ("RepeatingBackend", ["451 Later"], 1),
        ("RepeatingBackend", [], 2),
        ("SecondSenderBackend", ["451 Later"], 1),
    ],
)
def test_recipient_who_is_greylisted_in_the_repeat_is_retried(
    server: MailServer, configure: Any, backend: str, data_replies: list[str], attempts: int, html: str | None
) -> None:
    configure(f"{__name__}.{backend}", port=server.port)
    server.recipient_replies, server.data_replies = {BOB: "450 Later"}, list(data_replies)
    server.start()
    mail.send_mail("Hi", "Text", None, [ADA, BOB], html_message=html)
    assert run_attempts(attempts) == "scheduled"
    server.recipient_replies = {}
    assert (run_attempts(), server.copies) == ("done", Counter([ADA, BOB]))


@pytest.mark.parametrize("html", [None, "<p>Text</p>"])
def test_repeat_offers_a_refused_recipient_again(
    server: MailServer, configure: Any, html: str | None
) -> None:
    configure(f"{__name__}.RepeatingBackend", port=server.port)
    server.recipient_replies = OnlyOnce({ADA: "554 5.7.1 Relay access denied"})
    server.start()
    mail.send_mail("Hi", "Text", None, [ADA], html_message=html)
    assert (run_attempts(), server.copies) == ("done", Counter([ADA]))


class AlwaysArchivingBackend(smtp.EmailBackend):
    def send_messages(self, email_messages: Any) -> int:
        try:
            return super().send_messages(email_messages)
        finally:
            super().send_messages([mail.EmailMessage("Copy", to=[ARCHIVE])])


def test_other_message_after_an_error_is_not_a_repeat(server: MailServer, configure: Any) -> None:
    configure(f"{__name__}.AlwaysArchivingBackend", port=server.port)
    server.data_replies = ["451 Later"]
    server.start()
    mail.send_mail("Hi", "Text", None, [ARCHIVE])
    assert (run_attempts(), server.copies) == ("done", Counter([ARCHIVE] * 2))
    assert [each["Subject"] for each in server.messages] == ["Hi", "Copy", "Hi"]  # The first was refused.


class SecondSenderBackend(smtp.EmailBackend):
    def send_messages(self, email_messages: Any) -> int:
        with suppress(smtplib.SMTPException):
            return super().send_messages(email_messages)
        email_messages[0].from_email = "noreply@example.com"
        return super().send_messages(email_messages)


def test_refused_message_can_be_sent_from_another_address(server: MailServer, configure: Any) -> None:
    configure(f"{__name__}.SecondSenderBackend", port=server.port)
    server.recipient_replies = OnlyOnce({ADA: "553 5.7.1 Sender address rejected"})
    server.start()
    mail.send_mail("Hi", "Text", None, [ADA])
    assert (run_attempts(), server.copies) == ("done", Counter([ADA]))


class QuietArchivingBackend(smtp.EmailBackend):
    def send_messages(self, email_messages: Any) -> int:
        count = super().send_messages(email_messages)
        with suppress(OSError):
            super().send_messages([mail.EmailMessage("Copy", to=[ARCHIVE])])
        return count


@pytest.mark.parametrize(
    ("backend", "recipient_reply", "data_reply", "state"),
    [
        ("QuietArchivingBackend", "250 OK", "451 Later", "done"),
        ("QuietArchivingBackend", "550 No", "250 OK", "done"),
        ("ArchivingBackend", "550 No", "250 OK", "failed"),
    ],
)
def test_greylisted_recipient_is_retried_although_the_copy_is_refused(
    server: MailServer, configure: Any, backend: str, recipient_reply: str, data_reply: str, state: str
) -> None:
    configure(f"{__name__}.{backend}", port=server.port)
    server.recipient_replies = OnlyOnce({BOB: "450 Later", ARCHIVE: recipient_reply})
    server.data_replies = ["250 OK", data_reply]
    server.start()
    mail.send_mail("Hi", "Text", None, [ADA, BOB])
    assert (run_attempts(), server.copies) == (state, Counter([ADA, BOB]))


class RedirectingBackend(smtp.EmailBackend):
    def send_messages(self, email_messages: Any) -> int:
        for message in email_messages:
            message.to, message.cc, message.bcc = [ARCHIVE], [], []
        return super().send_messages(email_messages)


@pytest.mark.parametrize(
    ("backend", "fields", "state", "copies"),
    [
        ("RedirectingBackend", {"bcc": [JOERG]}, "done", [ARCHIVE]),
        ("ArchivingBackend", {"bcc": [JOERG]}, "failed", [ADA, ARCHIVE]),
        ("ArchivingBackend", {"from_email": JOERG, "headers": {"From": ADA}}, "failed", []),
    ],
)
def test_subclass_decides_about_a_non_ascii_mailbox(
    server: MailServer, configure: Any, backend: str, fields: Any, state: str, copies: list[str]
) -> None:
    configure(f"{__name__}.{backend}", port=server.port)
    server.start()
    mail.EmailMessage("Hi", to=[ADA], **fields).send()
    assert (run_attempts(1), server.copies) == (state, Counter(copies))


@pytest.mark.parametrize(
    "fields",
    [
        {"bcc": [JOERG]},
        {"cc": [JOERG], "headers": {"Cc": ADA}},
        {"from_email": JOERG, "headers": {"From": ADA}},
    ],
)
def test_non_ascii_mailbox_raises_as_without_the_queue(
    server: MailServer, configure: Any, fields: Any
) -> None:
    configure(SMTP, port=server.port)
    server.start()
    message = mail.EmailMessage("Hi", to=[ADA], **fields)
    with pytest.raises(ValueError) as direct:
        send_directly(message)
    with pytest.raises(direct.type):
        message.send()
    configure(LOCMEM)
    with pytest.raises(direct.type):
        message.send()
    assert not Job.objects.exists()


class UnicodeBackend(smtp.EmailBackend):
    def _send(self, email_message: Any) -> bool:
        data = email_message.message().as_bytes()
        assert self.connection is not None
        self.connection.sendmail(ADA, email_message.recipients(), data, mail_options=["SMTPUTF8"])
        return True


def test_subclass_with_smtputf8_reaches_a_non_ascii_mailbox(server: MailServer, configure: Any) -> None:
    configure(f"{__name__}.UnicodeBackend", port=server.port)
    server.start()
    mail.EmailMessage("Hi", to=[ADA], bcc=[JOERG]).send()
    assert (run_attempts(), server.copies) == ("done", Counter([ADA, JOERG]))


def test_stored_non_ascii_mailbox_is_refused_without_the_others(server: MailServer, configure: Any) -> None:
    configure(f"{__name__}.UnicodeBackend", port=server.port)
    mail.EmailMessage("Hi", to=[ADA], bcc=[JOERG]).send()
    configure(SMTP, port=server.port)
    server.start()
    assert (run_attempts(1), server.copies) == ("failed", Counter([ADA]))
    assert "1 recipient(s) refused permanently: 553 5.6.7" in Failure.objects.get().message
