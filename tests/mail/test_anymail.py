"""Anymail's backends make the same requests as without the queue, and their results decide a job's state."""

import asyncio
import email.policy
import json
import re
from collections.abc import Iterator
from datetime import UTC, date, datetime
from typing import Any
from unittest.mock import Mock

import boto3
import pytest
import requests
from anymail.backends import mandrill
from anymail.exceptions import AnymailCancelSend, AnymailError
from anymail.message import AnymailMessage
from anymail.signals import post_send, pre_send
from botocore.exceptions import ClientError
from django.core import mail
from django.utils import timezone
from django.utils.translation import gettext_lazy

from django_pgqueue import operations
from django_pgqueue.exceptions import DoNotRetry, JobTimeout, Retry
from django_pgqueue.models import Failure, Job
from django_pgqueue.testing import run_jobs
from tests.mail.attachments import BINARY, build_mime_parts
from tests.mail.attempts import run_attempts
from tests.mail.backends import SMTP, send_directly
from tests.support.logs import get_email_error_records

pytestmark = [pytest.mark.compat, pytest.mark.django_db]
TO = ["ada@example.com", "bob@example.com"]
EVERYONE = [*TO, "zoe@xn--bcher-kva.example", "zoe@bücher.example", "b@example.com", "zoë@example.com"]
SUCCESS_REPLIES = {
    "amazon_ses": None,
    "brevo": {"messageId": "1"},
    "mailgun": {"id": "1", "message": "Queued."},
    "mailjet": {
        "Messages": [{"Status": "success", "To": [{"Email": to, "MessageID": 1} for to in EVERYONE]}]
    },
    "mandrill": [{"email": TO[0], "status": "sent"}],
    "postmark": {"ErrorCode": 0, "Message": "OK", "MessageID": "1"},
    "sparkpost": {"results": {"id": "1", "total_accepted_recipients": 2, "total_rejected_recipients": 0}},
}


class Service:
    """Stands in for the API of an email service, and records the requests."""

    def __init__(self, configure: Any) -> None:
        self.configure = configure
        self.requests: list[Any] = []
        self.status_code = 200
        self.reply: Any = None

    def use(self, name: str) -> None:
        self.configure(f"anymail.backends.{name}.EmailBackend")
        self.reply = SUCCESS_REPLIES[name]

    def reply_with_statuses(self, *statuses: str) -> None:
        self.reply = [{"email": to, "status": status} for to, status in zip(TO, statuses, strict=True)]

    def request(self, **params: Any) -> requests.Response:
        self.requests.append(params)
        response = requests.Response()
        response.status_code, response._content = self.status_code, json.dumps(self.reply).encode()
        response.headers["Content-Type"] = "application/json"
        return response

    def send_email(self, Content: Any, **params: Any) -> Any:
        if self.reply:
            raise self.reply
        # Django generates these values each time that it renders a message.
        data = re.sub(rb"={15}\d+==|(Date|Message-ID):\s+<?(\w+, )?\d.*", b"", Content["Raw"]["Data"])
        self.requests.append((data, params))
        return {"MessageId": "1"}

    def send_bulk_email(self, **params: Any) -> Any:
        self.requests.append(params)
        return {"BulkEmailEntryResults": [{"Status": "SUCCESS", "MessageId": "1"}] * len(TO)}

    def close(self) -> None: ...


@pytest.fixture
def service(settings: Any, configure: Any, monkeypatch: pytest.MonkeyPatch) -> Service:
    settings.ANYMAIL = {
        **{f"{name.upper()}_API_KEY": "key" for name in SUCCESS_REPLIES},
        "MAILJET_SECRET_KEY": "key",
        "POSTMARK_SERVER_TOKEN": "key",
        "IGNORE_UNSUPPORTED_FEATURES": True,
    }
    service = Service(configure)
    service.use("mandrill")
    monkeypatch.setattr(requests.Session, "request", service.request)
    monkeypatch.setattr(boto3.session, "Session", lambda: Mock(client=Mock(return_value=service)))
    return service


@pytest.fixture
def receiver() -> Iterator[Any]:
    """Yield a signal receiver that raises its `error` attribute."""

    def receive(**kwargs: Any) -> None:
        raise receive.error

    yield receive
    pre_send.disconnect(receive)
    post_send.disconnect(receive)


def build_fields(kind: str) -> dict[str, Any]:
    headers = {"Date": "1 Jan 2027 00:00:00 +0000", "Message-ID": "<a@b>"}
    inner = mail.EmailMessage("Grüße", "Größe\n", to=TO, headers=headers)
    inner_bytes = b"Subject: Inner\nReceived: one\n two\n\nText\n"
    return {
        "plain": {},
        "address list": {"to": [", ".join(TO)]},
        "rendered subject": {"subject": "Hi\n"},
        "addresses": {"cc": ["Zoë <zoe@bücher.example>"], "bcc": ["b@example.com"], "reply_to": [TO[0]]},
        "non-ASCII mailbox": {"bcc": ["zoë@example.com"]},
        "html": {"content_subtype": "html", "subject": gettext_lazy("Yes")},
        "headers": {"extra_headers": {"X-Long-Name": "ä", "Reply-To": TO[1], **headers}},
        "numeric header": {"extra_headers": {"X-Priority": 1}},
        "files": {
            "attachments": [("größe.csv", "ä\r\nb\n", "text/csv"), ("a.pdf", BINARY, "application/pdf")]
        },
        "inline image": {},
        "MIME parts": {"attachments": build_mime_parts()},
        "messages": {
            "attachments": [
                ("a.eml", content, "message/rfc822")
                for content in (
                    inner,
                    inner_bytes,
                    email.message_from_bytes(inner_bytes),
                    email.message_from_bytes(inner_bytes, policy=email.policy.default),
                )
            ]
        },
        "attributes": {
            "tags": ["welcome"],
            "metadata": {"long_name": 1.5, "id": "ä"},
            "track_opens": False,
            "envelope_sender": "bounces@example.com",
            "send_at": datetime(2030, 1, 1, tzinfo=UTC),
            "esp_extra": {"option": True},
        },
        "naive time": {"send_at": datetime(2030, 1, 1, 9)},
        "date": {"send_at": date(2030, 1, 1)},
        "template": {
            "subject": None,
            "body": None,
            "template_id": "1",
            "merge_data": {TO[1]: {"name": "Bob"}, TO[0]: {"name": "Ada"}},
            "merge_global_data": {"prices": {"starter": 1, "pro": 2}},
            "merge_headers": {TO[0]: {"X-A": "1"}},
        },
    }[kind]


@pytest.mark.nightly_variants
@pytest.mark.parametrize("name", SUCCESS_REPLIES)
@pytest.mark.parametrize(
    "kind",
    [
        "plain",
        "address list",
        "rendered subject",
        "addresses",
        "non-ASCII mailbox",
        "html",
        "headers",
        "numeric header",
        "files",
        "inline image",
        "MIME parts",
        "messages",
        "attributes",
        "naive time",
        "date",
        "template",
    ],
)
def test_request_is_the_same_as_without_the_queue(service: Service, name: str, kind: str) -> None:
    if name == "amazon_ses" and kind in ("numeric header", "messages", "rendered subject"):
        pytest.skip("The backend cannot send this message without the queue either")
    service.use(name)
    message = AnymailMessage("Grüße", "Größe\n", "Jörg <shop@example.com>", TO)
    vars(message).update(build_fields(kind))
    if kind == "inline image":
        content_id = message.attach_inline_image(BINARY, "größe.png", "png", idstring="long" * 15)
        message.attach_alternative(f'<img src="cid:{content_id}">', "text/html")
    with timezone.override("Asia/Tokyo"):
        message.send()
        send_directly(message)
    run_jobs(raise_errors=True)
    direct, queued = service.requests
    assert queued == direct


def test_message_enqueued_for_smtp_gets_no_headers_after_a_change_of_backend(service: Service) -> None:
    service.configure(SMTP)
    mail.send_mail("Hi", "Text", None, TO)
    service.use("mailjet")
    run_jobs(raise_errors=True)
    assert "Headers" not in service.requests[0]["data"]


def send_and_run() -> str:
    mail.send_mail("Hi", "Text", None, TO)
    run_jobs()
    return Job.objects.get().state


class SilentBackend(mandrill.EmailBackend):
    def open(self) -> Any:
        self.fail_silently = True
        return super().open()


@pytest.mark.parametrize("variant", ["default", "ignore status", "fail silently", "receiver raises"])
@pytest.mark.parametrize(
    ("statuses", "state"),
    [
        (("rejected", "invalid"), "failed"),
        (("failed", "failed"), "failed"),
        (("rejected", "queued"), "failed"),
        (("failed", "unknown"), "failed"),
        (("sent", "unknown"), "done"),
    ],
)
def test_job_fails_if_a_recipient_is_refused(
    service: Service, settings: Any, receiver: Any, variant: str, statuses: Any, state: str
) -> None:
    settings.ANYMAIL["IGNORE_RECIPIENT_STATUS"] = variant == "ignore status"
    if variant == "fail silently":
        service.configure(f"{__name__}.SilentBackend")
    if variant in ("fail silently", "receiver raises"):
        receiver.error = AnymailError()
        post_send.connect(receiver)
    service.reply_with_statuses(*statuses)
    assert send_and_run() == state
    if state == "failed":
        assert statuses[0] in Failure.objects.get().message
        assert "@example.com" not in str(Failure.objects.values().get())


def test_reason_for_a_refusal_without_an_exception_is_logged(service: Service, caplog: Any) -> None:
    service.use("mailjet")
    service.status_code = 400
    service.reply = {"Messages": [{"Status": "error", "Errors": [{"ErrorMessage": "hunter2"}]}]}
    assert send_and_run() == "failed"
    assert "hunter2" in get_email_error_records(caplog)[0].getMessage()
    assert "hunter2" not in str(Failure.objects.values().get())


def test_job_fails_if_postmark_refuses_a_message_for_one_invalid_address(service: Service) -> None:
    service.use("postmark")
    service.status_code, service.reply = (
        422,
        {"ErrorCode": 300, "Message": f"Invalid 'To' address: '{TO[0]}'."},
    )
    assert send_and_run() == "failed"


def test_message_that_django_cannot_render_fails_at_once(service: Service) -> None:
    service.use("amazon_ses")
    mail.send_mail("Hi\nBcc: eve@example.com", "Text", None, TO)
    assert [attempt.outcome for attempt in run_jobs()] == ["failed"]
    assert service.requests == []


def test_refusal_of_some_recipients_is_logged(service: Service, caplog: Any) -> None:
    service.reply_with_statuses("rejected", "sent")
    assert send_and_run() == "failed"
    assert "rejected" in get_email_error_records(caplog)[0].getMessage()


@pytest.mark.parametrize("to", [TO, [", ".join(TO)], [TO[0], "Bob <BOB@example.com>"]])
def test_retry_skips_the_recipients_that_the_service_has_accepted(service: Service, to: list[str]) -> None:
    service.reply_with_statuses("rejected", "sent")
    mail.send_mail("Hi", "Text", None, to)
    assert run_attempts() == "failed"
    service.reply = SUCCESS_REPLIES["mandrill"]
    operations.retry(Job.objects.get().pk)
    assert run_attempts() == "done"
    assert [each["email"] for each in json.loads(service.requests[1]["data"])["message"]["to"]] == [TO[0]]


@pytest.mark.parametrize("fields", [{"tags": ["a", "b"]}, {"cc": ["nobody"]}, {"esp_extra": {"a": date.min}}])
def test_message_that_anymail_cannot_build_fails_at_once(
    service: Service, settings: Any, fields: Any
) -> None:
    settings.ANYMAIL["IGNORE_UNSUPPORTED_FEATURES"] = False
    service.use("postmark")
    AnymailMessage("Hi", "Text", None, TO, **fields).send()
    assert [attempt.outcome for attempt in run_jobs()] == ["failed"]
    assert service.requests == []


@pytest.mark.parametrize("status_code", [200, 429, 503])
def test_api_error_without_statuses_is_retried(service: Service, status_code: int) -> None:
    service.status_code, service.reply = status_code, {"status": "error"}
    assert send_and_run() == "scheduled"


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise RuntimeError


@pytest.mark.parametrize("origin", ["receiver", "close"])
@pytest.mark.parametrize(
    "error",
    [
        KeyError,
        AnymailCancelSend,
        UnprintableError,
        Retry,
        DoNotRetry,
        JobTimeout,
        SystemExit,
        asyncio.CancelledError,
    ],
)
def test_error_after_acceptance_is_only_logged(
    service: Service, receiver: Any, monkeypatch: Any, caplog: Any, origin: str, error: Any
) -> None:
    receiver.error = error
    if origin == "receiver":
        post_send.connect(receiver)
    else:
        monkeypatch.setattr(requests.Session, "close", staticmethod(receiver))
    caplog.set_level("CRITICAL", "django.dispatch")
    caplog.set_level("WARNING", "django_pgqueue")
    assert send_and_run() == "done"
    assert len(service.requests) == 1
    assert error.__name__ in get_email_error_records(caplog)[0].getMessage()


@pytest.mark.parametrize(
    ("error", "state", "text"),
    [(AnymailCancelSend, "failed", "sent nothing"), (KeyError, "scheduled", "KeyError")],
)
def test_cancelled_message_fails_but_other_errors_before_sending_are_retried(
    service: Service, receiver: Any, error: Any, state: str, text: str
) -> None:
    receiver.error = error
    pre_send.connect(receiver)
    assert send_and_run() == state
    assert text in Failure.objects.get().message
    assert service.requests == []


def test_start_of_an_error_is_logged_but_not_stored(service: Service, caplog: Any) -> None:
    service.use("amazon_ses")
    reason = "Email address is not verified.\n" + "x" * 500
    service.reply = ClientError({"Error": {"Code": "MessageRejected", "Message": reason}}, "SendEmail")
    assert send_and_run() == "scheduled"
    [record] = get_email_error_records(caplog)
    assert (record.levelname, record.exc_info, record.job_id) == ("WARNING", None, Job.objects.get().pk)
    assert record.getMessage().endswith(f"AnymailAPIError: {str(service.reply)[:500]}".replace("\n", r"\n"))
    assert "not verified" not in f"{Failure.objects.values().get()} {Job.objects.values().get()}"
