"""An email can wait through an upgrade, so its stored format must stay readable. See `tests/test_stored_format.py`."""

from pathlib import Path
from unittest.mock import ANY

import pytest
from django.core import mail

from django_pgqueue.mail.messages import decode_message
from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs
from tests.support.jobs import new_job

pytestmark = pytest.mark.usefixtures("queued")

FIELDS = {
    "subject": "Receipt",
    "body": "Thanks",
    "from_email": "shop@example.com",
    "to": ["to@example.com"],
    "cc": ["cc@example.com"],
    "bcc": ["bcc@example.com"],
    "reply_to": ["reply@example.com"],
}
PARTS = {
    "alternatives": [("<p>Thanks</p>", "text/html")],
    "attachments": [("a.pdf", b"\xff", "application/pdf"), ("b.txt", "\x00", "text/plain")],
}
STORED = {
    **FIELDS,
    "headers": [["X-Order", "42"]],
    "default_headers": [["Date", "Fri, 01 Jan 2100 00:00:00 -0000"], ["Message-ID", "<1@example.com>"]],
    "alternatives": [["<p>Thanks</p>", "text/html"]],
    "attachments": [
        ["a.pdf", {"bytes": "/w=="}, "application/pdf"],
        ["b.txt", {"text": "AA=="}, "text/plain"],
    ],
    "attributes": '{"tags": ["receipt"]}',
}


def build_payload(message):
    kwargs = {"message": message, "using": "real"}
    return {"args": [], "kwargs": kwargs, "sensitive": ["message"]}


def test_email_keeps_its_format():
    message = mail.EmailMultiAlternatives(**FIELDS, **PARTS, headers={"X-Order": "42"})
    message.tags = ["receipt"]
    message.send()
    assert Job.objects.get().payload == build_payload(
        {**STORED, "default_headers": [["Date", ANY], ["Message-ID", ANY]]}
    )


@pytest.mark.parametrize("task", ["django_pgqueue.mail.send_email", "django_pgqueue.mail.send_email_report"])
def test_stored_email_is_delivered(task):
    new_job(task=task, payload=build_payload(STORED))
    run_jobs()
    (message,) = mail.outbox
    headers = dict(STORED["headers"] + STORED["default_headers"])
    expected = {**FIELDS, **PARTS, "extra_headers": headers, "tags": ["receipt"]}
    assert {name: getattr(message, name) for name in expected} == expected


def test_stored_email_with_subtypes_that_django_no_longer_takes_is_delivered():
    attributes = '{"mixed_subtype": "related", "alternative_subtype": "related"}'
    new_job(
        task="django_pgqueue.mail.send_email", payload=build_payload({**STORED, "attributes": attributes})
    )
    run_jobs()
    (message,) = mail.outbox
    assert {name: getattr(message, name) for name in PARTS} == PARTS


def test_stored_paths_and_mime_parts_are_read():
    attachments = [
        [{"path": "a.txt"}, "A", "text/plain"],
        {"mime": "Content-ID: <b>\n\nB"},
        {"headers": [["Content-ID", "<c>"]], "payload": "C", "preamble": "Before", "epilogue": "After"},
    ]
    file, *parts = decode_message({**STORED, "attachments": attachments}).attachments
    assert file == (Path("a.txt"), "A", "text/plain")
    assert [(part["Content-ID"], part.get_payload(), part.preamble, part.epilogue) for part in parts] == [
        ("<b>", "B", None, None),
        ("<c>", "C", "Before", "After"),
    ]
