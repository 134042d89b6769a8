"""The email backend enqueues messages, and the worker rebuilds them without losing anything."""

import copy
import warnings
from datetime import UTC, datetime
from email.message import MIMEPart
from email.mime.application import MIMEApplication
from functools import cached_property
from pathlib import Path
from typing import Any

import pytest
from django.conf import settings as django_settings
from django.core import checks, mail
from django.core.exceptions import ImproperlyConfigured
from django.core.mail import EmailMessage, EmailMultiAlternatives
from django.core.mail.backends import locmem
from django.db import DatabaseError, connection, transaction
from django.test import override_settings
from django.utils import timezone, translation

from django_pgqueue.checks import check_production_settings, check_queue_configuration
from django_pgqueue.exceptions import InvalidPayload, JobTimeout
from django_pgqueue.mail import EmailBackend
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.mail.attachments import BINARY, build_mime_parts
from tests.mail.backends import LOCMEM, QUEUED, SMTP, send_directly
from tests.mail.smtp_server import MailServer

pytestmark = [pytest.mark.compat, pytest.mark.django_db]
TO = ["ada@example.com"]
USING = "real"


def deliver(message: EmailMessage) -> Any:
    assert message.send() == 1
    assert mail.outbox == []
    run_jobs(raise_errors=True)
    [delivered] = mail.outbox
    return delivered


def build_inline_image() -> Any:
    part = MIMEPart()
    part.set_content(BINARY, maintype="image", subtype="png", disposition="inline", cid="<logo>")
    return part


def describe(envelope: Any, message: Any) -> Any:
    parts = [
        (part.get_content_type(), part.get_filename(), part["Content-ID"], part.get_payload(decode=True))
        for part in message.walk()
    ]
    headers = [item for item in message.items() if item[0] != "Content-Type"]  # Its boundary is random.
    return envelope.mail_from, envelope.rcpt_tos, headers, parts


@pytest.mark.parametrize("encoding", [None, "iso-8859-1"])
def test_server_receives_the_same_message_as_without_the_queue(server: MailServer, encoding: Any) -> None:
    server.start()
    message = EmailMultiAlternatives(
        "Grüße",
        "Größe\nFrom here\n.\n",
        "Jörg <shop@bücher.example>",
        ["Zoë <zoe@bücher.example>"],
        cc=["cc@example.com"],
        bcc=["hidden@example.com"],
        reply_to=["help@example.com"],
        headers={
            "X-Long-Name": "1",
            "X-A": "ä",
            "date": "Fri, 01 Jan 2027 00:00:00 +0000",
            "message-ID": "<a@b>",
        },
    )
    message.encoding, message.content_subtype = encoding, "markdown"
    message.attach_alternative('<img src="cid:logo">ü', "text/html")
    message.attach("größe.txt", "Größe\x00", "text/plain")
    message.attach("data.bin", BINARY)
    message.attach(build_inline_image())
    message.attach("object.eml", EmailMessage("Inner", "Größe", to=TO), "message/rfc822")
    message.attach("parsed.eml", EmailMessage("Inner", "Text", to=TO).message(), "message/rfc822")
    message.attach("text.eml", "Subject: Inner\n\nText\n", "message/rfc822")
    message.send()
    run_jobs(raise_errors=True)
    send_directly(message)
    queued, sent_directly = map(describe, server.envelopes, server.messages, strict=True)
    assert queued == sent_directly
    assert "hidden@example.com" in queued[1]


def test_mime_parts_arrive_as_without_the_queue(server: MailServer) -> None:
    server.start()
    message = EmailMessage("Hi", "Text", to=TO)
    message.attachments = build_mime_parts()
    message.send()
    run_jobs(raise_errors=True)
    send_directly(message)
    queued, direct = ([part.as_bytes() for part in item.iter_parts()] for item in server.messages)
    assert queued == direct


def test_non_ascii_filename_of_a_legacy_mime_part_arrives_intact(server: MailServer) -> None:
    server.start()
    part = MIMEApplication(BINARY, "pdf")
    part["Content-Disposition"] = 'attachment; filename="Prüfung.pdf"'
    message = EmailMessage("Hi", "Text", to=TO)
    message.attachments = [part]
    message.send()
    run_jobs(raise_errors=True)
    assert next(server.messages[0].iter_attachments()).get_filename() == "Prüfung.pdf"


def test_message_id_and_date_are_added_without_changing_the_callers_message(queued: None) -> None:
    message = EmailMessage("Hi", "Text", to=TO, headers={"X-A": "1"})
    before = copy.deepcopy(vars(message))
    delivered = deliver(message)
    assert list(delivered.extra_headers) == ["X-A", "Date", "Message-ID"]
    assert vars(message) == before


def test_lazy_text_is_translated_at_enqueue(queued: None) -> None:
    text: Any = translation.gettext_lazy("Yes")
    with translation.override("de"):
        EmailMultiAlternatives(
            text, text, to=TO, headers={"X-A": text}, alternatives=[(text, "text/html")]
        ).send()
    run_jobs(raise_errors=True)
    [sent] = mail.outbox
    assert [sent.subject, sent.body, sent.extra_headers["X-A"], sent.alternatives[0][0]] == ["Ja"] * 4


@pytest.mark.parametrize("body", ["a\x00b", "a\udce4b", "a\ud800b", '"' * 100])
def test_unusual_text_is_delivered_unless_django_rejects_it(queued: None, body: str) -> None:
    message = EmailMessage("Hi", body, to=TO)
    try:
        message.message().as_bytes()
    except UnicodeError:
        with pytest.raises(UnicodeError):
            message.send()
    else:
        assert deliver(message).body == body


def test_plain_attributes_reach_the_delivering_backend(queued: None) -> None:
    class Welcome(EmailMessage):
        tags = ("welcome",)

    message: Any = Welcome(to=TO)
    extras = {"metadata": {"user": 1}, "send_at": datetime(2030, 1, 1, tzinfo=UTC), "from_email": None}
    vars(message).update(extras, anymail_status=object(), track_opens=type("UNSET", (), {}))
    delivered = deliver(message)
    assert vars(delivered).items() >= {**extras, "tags": ["welcome"]}.items()
    assert not hasattr(delivered, "track_opens")


class ServiceBackend(locmem.EmailBackend):
    """A backend that is not Django's own, and may read any attribute of a message."""


SERVICE = f"{__name__}.ServiceBackend"


@pytest.mark.parametrize("backend", [LOCMEM, SERVICE])
@pytest.mark.parametrize("decorate", [property, cached_property])
def test_properties_reach_the_delivering_backend(configure: Any, backend: str, decorate: Any) -> None:
    class Plain(EmailMessage):
        content_subtype = "csv"

    class Welcome(Plain):
        content_subtype = decorate(lambda self: "html")
        merge_data = decorate(lambda self: {to: {"name": "Ada"} for to in self.to})
        send_at = decorate(lambda self: datetime(2030, 1, 1))
        _secret = decorate(lambda self: "hunter2")

    configure(backend)
    with timezone.override(UTC):
        delivered = deliver(Welcome(body="<p>Hi</p>", to=TO))
    assert delivered.message().get_content_type() == "text/html"
    assert delivered.merge_data == {TO[0]: {"name": "Ada"}}
    assert delivered.send_at == datetime(2030, 1, 1, tzinfo=UTC)
    assert not hasattr(delivered, "_secret")


@pytest.mark.parametrize("backend", [LOCMEM, SERVICE])
@pytest.mark.parametrize("decorate", [property, cached_property])
@pytest.mark.parametrize(
    "read",
    [
        lambda self: 1 / 0,
        lambda self: object(),
        lambda self: self,
        lambda self: Job(pk=1),
        lambda self: Job.objects.all(),
        lambda self: vars(self).setdefault("_cache", object()),
    ],
    ids=["error", "object", "itself", "model instance", "queryset", "own cache"],
)
def test_property_that_cannot_be_stored_is_left_out_each_time(
    configure: Any, backend: str, decorate: Any, read: Any
) -> None:
    class Welcome(EmailMessage):
        extra = decorate(read)

    configure(backend)
    message = Welcome(to=TO)
    for _ in range(2):
        assert not hasattr(deliver(message), "extra")
        mail.outbox.clear()


def test_property_whose_query_fails_does_not_break_the_senders_transaction(queued: None) -> None:
    class Welcome(EmailMessage):
        extra = property(lambda self: connection.cursor().execute("SELECT 1 / 0"))

    with transaction.atomic():
        assert Welcome(to=TO).send() == 1
    assert Job.objects.count() == 1


def test_property_that_would_make_the_message_too_large_is_left_out(queued: None) -> None:
    class Report(EmailMessage):
        content = property(lambda self: self.attachments[0][1])

    message = Report(to=TO, attachments=[("report.csv", "1234567,9\n" * 2_000_000, "text/csv")])
    assert not hasattr(deliver(message), "content")


def test_timeout_in_a_property_is_not_suppressed(queued: None) -> None:
    class Welcome(EmailMessage):
        @property
        def extra(self) -> None:
            raise JobTimeout

    with pytest.raises(JobTimeout):
        Welcome(to=TO).send()


@pytest.mark.parametrize(("backend", "name"), [(LOCMEM, "user"), (SERVICE, "request"), (SERVICE, "context")])
def test_state_of_a_templated_message_is_left_out(configure: Any, backend: str, name: str) -> None:
    configure(backend)
    message = EmailMessage("Reset", to=TO)
    setattr(message, name, {"user": object()})
    delivered = deliver(message)
    assert delivered.subject == "Reset"
    assert not hasattr(delivered, name)


def test_subject_is_converted_to_text(queued: None) -> None:
    assert deliver(EmailMessage(ValueError("Out of stock"), to=TO)).subject == "Out of stock"  # type: ignore[arg-type]


def test_what_cannot_be_stored_is_named(configure: Any) -> None:
    configure(SERVICE)

    class Signed(EmailMessage):
        def message(self, **kwargs: Any) -> Any: ...

    with pytest.raises(InvalidPayload, match=r"Signed overrides message\(\)"):
        Signed(to=TO).send()
    message: Any = EmailMessage(to=TO)
    message.metadata = {"user": object()}
    with pytest.raises(InvalidPayload, match="attribute metadata cannot be stored"):
        message.send()
    with pytest.raises(InvalidPayload, match="an attachment must be text or bytes"):
        EmailMessage(to=TO, attachments=[("a.bin", object())]).send()


@pytest.mark.parametrize(
    "fields",
    [
        {"subject": "Hi\nBcc: eve@example.com"},
        {"headers": {"X-A": "1\r\nX-B: 2"}},
        {"bcc": ["eve@example.com\r\nRCPT TO:<mallory@example.com>"]},
        {"bcc": ["a@example.com, b@example.com"]},
        {"from_email": "@"},
    ],
)
def test_invalid_message_raises_and_nothing_is_enqueued(queued: None, fields: dict[str, Any]) -> None:
    backend = EmailBackend(fail_silently=True, using=USING)
    with pytest.raises(ValueError, match="(?i)newline|linefeed|invalid address"):
        backend.send_messages([EmailMessage(to=TO), EmailMessage(to=TO, **fields)])
    assert not Job.objects.exists()


def test_each_message_with_recipients_is_one_job(db: None, configure: Any) -> None:
    configure(EMAIL_QUEUE="emails")
    assert mail.send_mass_mail([("A", "", None, TO), ("B", "", None, []), ("C", "", None, TO)]) == 2
    assert (
        list(Job.objects.values_list("task", "queue")) == [("django_pgqueue.mail.send_email", "emails")] * 2
    )


def test_rollback_discards_the_message(queued: None) -> None:
    with transaction.atomic():
        mail.send_mail("Hi", "", None, TO)
        transaction.set_rollback(True)
    assert not Job.objects.exists()


def test_fail_silently_keeps_the_transaction_usable(queued: None, caplog: pytest.LogCaptureFixture) -> None:
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE django_pgqueue_job ADD CHECK (payload::text NOT LIKE '%secret%')")
    messages = [EmailMessage("Hi", to=TO), EmailMessage("secret", to=TO)]
    assert EmailBackend(fail_silently=True, using=USING).send_messages(messages[1:]) == 0
    assert "IntegrityError" in caplog.text
    assert "secret" not in caplog.text
    with pytest.raises(DatabaseError):
        EmailBackend(using=USING).send_messages(messages)
    assert not Job.objects.exists()
    with transaction.atomic():
        transaction.set_rollback(True)
        assert EmailBackend(fail_silently=True, using=USING).send_messages(messages[:1]) == 0


def test_credentials_are_refused() -> None:
    with pytest.raises(ImproperlyConfigured, match="does not accept password"):
        EmailBackend(username=None, password="hunter2")


@pytest.mark.slow
def test_message_over_the_limit_is_refused(queued: None) -> None:
    with pytest.raises(InvalidPayload, match="email is too large.*MAX_ARGUMENT_BYTES"):
        EmailMessage(to=TO, attachments=[("a.bin", bytes(28 * 1024**2))]).send()


def test_immediate_backend_delivers_at_once(queued: None) -> None:
    tasks = {
        "default": {**django_settings.TASKS["default"], "BACKEND": "django_pgqueue.testing.ImmediateBackend"}
    }
    with override_settings(TASKS=tasks):
        mail.send_mass_mail([("A", "", None, TO)] * 2)
    assert len(mail.outbox) == 2


def get_email_errors() -> list[str]:
    return [item.msg for item in checks.run_checks() if item.id == "django_pgqueue.E022"]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"backend": QUEUED}, "would enqueue each message again"),
        ({"backend": "missing.Backend"}, "cannot be imported"),
        ({"EMAIL_QUEUE": "other"}, "The email queue 'other'"),
    ],
)
def test_invalid_settings_fail_the_check_and_the_call(configure: Any, options: Any, text: str) -> None:
    configure()
    assert get_email_errors() == []
    configure(**options)
    assert text in get_email_errors()[0]
    with pytest.raises(ImproperlyConfigured, match=text):
        mail.send_mail("Hi", "", None, TO)


@pytest.mark.usefixtures("without_mailers")
def test_delivery_backend_as_a_top_level_setting_is_reported() -> None:
    with override_settings(EMAIL_BACKEND=QUEUED, EMAIL_DELIVERY_BACKEND=LOCMEM):
        (error,) = check_queue_configuration()
        assert error.id == "django_pgqueue.E022" and "not a top-level setting" in error.msg
        with pytest.raises(ImproperlyConfigured, match="not a top-level setting"):
            mail.send_mail("Hi", "", None, TO)


@pytest.mark.usefixtures("without_mailers")
def test_email_backend_setting_delivers_with_the_smtp_settings() -> None:
    server = MailServer()
    server.start()
    try:
        with override_settings(EMAIL_BACKEND=QUEUED, EMAIL_HOST="127.0.0.1", EMAIL_PORT=server.port):
            mail.send_mail("Hi", "", None, TO)
            assert server.messages == []
            run_jobs()
    finally:
        server.stop()
    assert [message["Subject"] for message in server.messages] == ["Hi"]


@pytest.mark.usefixtures("without_mailers")
@pytest.mark.parametrize("backend", ["backend.PgQueueBackend", "testing.ImmediateBackend"])
def test_delivery_backend_of_the_test_is_used(backend: str) -> None:
    options = {"EMAIL_DELIVERY_BACKEND": "anymail.backends.test.EmailBackend"}
    tasks = {"default": {"BACKEND": f"django_pgqueue.{backend}", "OPTIONS": options}}
    with override_settings(EMAIL_BACKEND=QUEUED, TASKS=tasks):
        mail.send_mail("Hi", "", None, TO)
        if backend == "backend.PgQueueBackend":
            run_jobs()
    assert [hasattr(message, "anymail_test_params") for message in mail.outbox] == [True]


def test_path_as_file_name_reaches_a_backend_that_accepts_it(configure: Any) -> None:
    configure("anymail.backends.test.EmailBackend")
    message = EmailMessage(to=TO, attachments=[(Path("2027/größe.pdf"), BINARY, "application/pdf")])
    send_directly(copy.deepcopy(message))
    direct = mail.outbox.pop()
    assert deliver(message).attachments == direct.attachments


def test_path_as_file_name_raises_the_error_of_djangos_backend(queued: None) -> None:
    message = EmailMessage(to=TO, attachments=[(Path("a.pdf"), BINARY, "application/pdf")])
    with pytest.raises((AttributeError, TypeError)) as direct:
        send_directly(message)
    with pytest.raises(direct.type) as enqueued:
        message.send()
    assert repr(enqueued.value) == repr(direct.value)
    assert not Job.objects.exists()


class TestMailers:
    @pytest.mark.parametrize("options", [{}, {"using": "typo"}])
    def test_unknown_alias_is_reported(self, options: dict[str, str]) -> None:
        with override_settings(MAILERS={"default": {"BACKEND": QUEUED, "OPTIONS": options}}):
            assert "must be the alias" in get_email_errors()[0]
            with pytest.raises(ImproperlyConfigured, match="must be the alias"):
                mail.send_mail("Hi", "", None, TO)

    def test_each_mailer_has_its_own_queue_and_delivery(self, queued: None) -> None:
        bulk = {"BACKEND": QUEUED, "OPTIONS": {"using": "api", "queue_name": "emails"}}
        with override_settings(MAILERS={**django_settings.MAILERS, "bulk": bulk, "api": {"BACKEND": LOCMEM}}):
            mail.send_mail("Hi", "", None, TO, using="bulk")
            run_jobs(queue="emails", raise_errors=True)
        assert mail.outbox[0].sent_using == "api"

    def test_deprecated_settings_work_and_their_jobs_survive_the_upgrade(self, server: MailServer) -> None:
        server.start()
        with override_settings():
            del django_settings.MAILERS
            with warnings.catch_warnings(action="ignore"):
                django_settings.EMAIL_HOST, django_settings.EMAIL_PORT = "127.0.0.1", server.port
            EmailBackend().send_messages([EmailMessage(to=TO)])
            run_jobs(raise_errors=True)
            EmailBackend().send_messages([EmailMessage(to=TO)])
        run_jobs(raise_errors=True)
        assert len(server.envelopes) == 2


def get_deployment_warnings() -> list[checks.CheckMessage]:
    return [
        item for item in checks.run_checks(include_deployment_checks=True) if item.id == "django_pgqueue.W025"
    ]


@pytest.mark.parametrize("name", ["console", "dummy", "filebased", "locmem"])
def test_deployment_check_warns_about_a_development_backend(configure: Any, name: str) -> None:
    configure(f"django.core.mail.backends.{name}.EmailBackend")
    (warning,) = get_deployment_warnings()
    assert name in warning.msg and not warning.is_serious()
    assert "MAILERS['real']" in warning.hint
    assert warning not in checks.run_checks()


def test_deployment_check_names_the_option_without_mailers(settings: Any, without_mailers: None) -> None:
    options = {"EMAIL_DELIVERY_BACKEND": "django.core.mail.backends.console.EmailBackend"}
    with override_settings(
        EMAIL_BACKEND=QUEUED, TASKS={"default": {**settings.TASKS["default"], "OPTIONS": options}}
    ):
        messages = check_production_settings()
    (warning,) = (each for each in messages if each.id == "django_pgqueue.W025")
    assert "EMAIL_DELIVERY_BACKEND" in warning.hint


@pytest.mark.parametrize("backend", [SMTP, "anymail.backends.mailgun.EmailBackend", "missing.Backend"])
def test_deployment_check_is_silent_about_other_backends(configure: Any, backend: str) -> None:
    configure(backend)
    assert get_deployment_warnings() == []


def test_messages_hold_one_copy_of_a_shared_attachment(queued: None, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[Any] = []
    monkeypatch.setattr(EmailBackend, "_enqueue", lambda self, given, queue_name: calls.extend(given))
    contents = [b"a", b"a", b"b"]
    messages = [EmailMessage(to=TO, attachments=[("a.bin", content)]) for content in contents]
    EmailBackend(using=USING).send_messages([*messages, EmailMessage(to=TO)])
    first, second, third, last = [stored["attachments"] for _, stored in calls]
    assert first is second and third != first and last == []
