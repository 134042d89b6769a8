"""Helpers that configure the email backends."""

from typing import Any

from django.core import mail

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
