"""An SMTP server and the settings for the email tests and their workers."""

import email.policy
import socket
from typing import Any

import django
from aiosmtpd.controller import Controller

QUEUED = "django_pgqueue.mail.EmailBackend"
SMTP = "django.core.mail.backends.smtp.EmailBackend"
LOCMEM = "django.core.mail.backends.locmem.EmailBackend"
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
