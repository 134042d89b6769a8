"""Helpers that configure the email backends, with `MAILERS` where Django has it."""

from typing import Any

import django
from django.conf import settings
from django.core import mail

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


def send_directly(message: mail.EmailMessage) -> None:
    """Send a message through the delivering backend, without the queue."""
    path = settings.TASKS["default"]["OPTIONS"].get("EMAIL_DELIVERY_BACKEND")
    (mail.mailers["real"] if HAS_MAILERS else mail.get_connection(path)).send_messages([message])
