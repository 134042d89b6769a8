"""Helpers that configure the email backends."""

from typing import Any

from django.core import mail
from django.core.mail.backends import base, smtp

QUEUED = "django_pgqueue.mail.EmailBackend"
SMTP = "django.core.mail.backends.smtp.EmailBackend"
LOCMEM = "django.core.mail.backends.locmem.EmailBackend"


def build_email_settings(backend: str, *, port: int | None = None, **options: Any) -> dict[str, Any]:
    """Return settings that enqueue email and deliver it through `backend`. `options` go into TASKS."""
    tasks = {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": ["default", "emails"]}
    mailers = {
        "default": {"BACKEND": QUEUED, "OPTIONS": {"using": "real"}},
        "real": {"BACKEND": backend, "OPTIONS": {"host": "127.0.0.1", "port": port} if port else {}},
    }
    return {"MAILERS": mailers, "TASKS": {"default": {**tasks, "OPTIONS": options}}}


def send_directly(message: mail.EmailMessage) -> None:
    """Send a message through the delivering backend, without the queue."""
    (mail.mailers["real"]).send_messages([message])


class ClosingBackend(smtp.EmailBackend):
    """A subclass that ends the session itself."""

    def send_messages(self, email_messages: Any) -> int:
        try:
            return super().send_messages(email_messages)
        finally:
            self.close()


class OpaqueBackend(base.BaseEmailBackend):
    """A backend whose connection the job cannot see, like that of an HTTP service."""

    def __init__(self, alias: str, **options: Any) -> None:
        super().__init__(alias=alias)
        self.send_messages = smtp.EmailBackend(alias=alias, **options).send_messages  # type: ignore[method-assign]
