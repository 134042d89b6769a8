"""An SMTP server and the settings for the email tests and their workers."""

import email.policy
import socket
from email.message import MIMEPart
from email.mime.application import MIMEApplication
from email.mime.multipart import MIMEMultipart
from email.mime.text import MIMEText
from typing import Any

import django
from aiosmtpd.controller import Controller
from django.conf import settings
from django.core import mail

QUEUED = "django_pgqueue.mail.EmailBackend"
SMTP = "django.core.mail.backends.smtp.EmailBackend"
LOCMEM = "django.core.mail.backends.locmem.EmailBackend"
BINARY = bytes(range(256))
HAS_MAILERS = django.VERSION >= (6, 1)


def build_email_settings(backend: str, *, port: int | None = None, **options: Any) -> dict[str, Any]:
    """Return settings that enqueue email and deliver it through `backend`. `options` go into TASKS."""
    tasks = {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": ["default", "emails"]}
    if HAS_MAILERS:
        mailers = {
            "default": {"BACKEND": QUEUED, "OPTIONS": {"using": "real"}},
            "real": {"BACKEND": backend, "OPTIONS": {"host": "127.0.0.1", "port": port} if port else {}},
        }
        return {"MAILERS": mailers, "TASKS": {"default": {**tasks, "OPTIONS": options}}}
    return {
        "EMAIL_BACKEND": QUEUED,
        "EMAIL_HOST": "127.0.0.1",
        "EMAIL_PORT": port,
        "TASKS": {"default": {**tasks, "OPTIONS": {"EMAIL_DELIVERY_BACKEND": backend, **options}}},
    }


def send_directly(message: mail.EmailMessage) -> None:
    """Send a message through the delivering backend, without the queue."""
    path = settings.TASKS["default"]["OPTIONS"].get("EMAIL_DELIVERY_BACKEND")
    (mail.mailers["real"] if HAS_MAILERS else mail.get_connection(path)).send_messages([message])


def get_email_error_records(caplog: Any) -> list[Any]:
    return [record for record in caplog.records if getattr(record, "event", None) == "email_error"]


def get_log_without_email_errors(caplog: Any) -> str:
    """Return the log without the only event that may quote a message."""
    excluded = get_email_error_records(caplog)
    return "\n".join(caplog.handler.format(record) for record in caplog.records if record not in excluded)


def build_mime_parts() -> list[Any]:
    """Return attachments whose headers or content can change if they are rendered and then parsed."""
    document = MIMEApplication(BINARY, "pdf", name="Prüfung.pdf")
    document["Content-Disposition"] = f'attachment; filename="{"Prüfung " * 9}.pdf"'
    document["Content-Description"] = "Größe " * 15 + "試験"
    table = MIMEText("a,b\r\nFrom here,2\r\n", "csv")
    table.add_header("Content-Disposition", "attachment", filename="größe.csv")
    unencoded = MIMEText("", "plain", "iso-8859-1")
    unencoded.replace_header("Content-Transfer-Encoding", "8bit")
    unencoded.set_payload("Größe".encode("iso-8859-1"))
    parsed = email.message_from_bytes('Content-Disposition: inline; filename="Größe.txt"\n\nText'.encode())
    container = MIMEMultipart("related", "boundary", [document, parsed])
    container.preamble = "Preamble"
    parts = [document, table, unencoded, container]
    if django.VERSION >= (6, 0):
        parts.append(MIMEPart())
        parts[-1].set_content(
            "Größe", filename="Prüfung " * 12 + ".txt", headers=["Content-Description: ä ö"]
        )
    return parts


class MailServer:
    """A local SMTP server that records every message, including those that it refuses."""

    def __init__(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.port = probe.getsockname()[1]
        self.data_replies: list[str] = []  # For the next messages. Later ones are accepted.
        self.recipient_replies: dict[str, str] = {}
        self.envelopes: list[Any] = []
        self._controller: Controller | None = None

    @property
    def messages(self) -> list[Any]:
        return [
            email.message_from_bytes(item.content, policy=email.policy.default) for item in self.envelopes
        ]

    def start(self) -> None:
        self._controller = Controller(self, hostname="127.0.0.1", port=self.port, data_size_limit=None)
        self._controller.start()

    def stop(self) -> None:
        if self._controller is not None:
            self._controller.stop()

    async def handle_RCPT(self, server: Any, session: Any, envelope: Any, address: str, options: Any) -> str:
        envelope.rcpt_tos.append(address)
        return self.recipient_replies.get(address, "250 OK")

    async def handle_DATA(self, server: Any, session: Any, envelope: Any) -> str:
        self.envelopes.append(envelope)
        return self.data_replies.pop(0) if self.data_replies else "250 OK"
