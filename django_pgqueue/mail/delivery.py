"""Pass a job's message to the delivering backend, and decide whether to retry an error. Email tasks call this.

A server's reply or a backend's exception can quote the message. The job's failure is visible to operators, so
it gets a description that is built only from parts that cannot contain the message.
"""

from __future__ import annotations

import re
import smtplib
import ssl
from contextlib import suppress
from typing import Any

import django
from django.core import mail
from django.core.exceptions import ImproperlyConfigured
from django.core.mail.backends import smtp

from ..conf import get_default_delivery_mailer, get_delivery_backend_class
from ..exceptions import INTERRUPTIONS, DoNotRetry
from ..serialization import get_class_path
from .messages import decode_message

# Django's default is to wait forever, and a job's timeout cannot interrupt a thread that waits on a socket.
SMTP_TIMEOUT_SECONDS = 60
_ENHANCED_STATUS_CODE = re.compile(rb"[245]\.\d{1,3}\.\d{1,3}\b")  # RFC 3463
# These errors occur before the server has seen the message, or have a fixed text.
_ERRORS_WITH_SAFE_TEXT = (
    ImproperlyConfigured,
    smtplib.SMTPAuthenticationError,
    smtplib.SMTPConnectError,
    smtplib.SMTPHeloError,
    smtplib.SMTPNotSupportedError,
    smtplib.SMTPServerDisconnected,
    ssl.SSLError,
)


class EmailNotSent(Exception):
    """Recorded when a delivery fails and a later attempt may succeed."""


class EmailRejected(DoNotRetry):
    """Recorded when the SMTP server reports a permanent error."""


def deliver(stored: dict[str, Any], using: str | None) -> None:
    """Send a stored message through the mailer `using`, or raise EmailNotSent or EmailRejected."""
    try:
        sent_count = _send(stored, using or get_default_delivery_mailer())
    except INTERRUPTIONS:
        raise
    except Exception as error:
        failure = _build_failure(error).with_traceback(error.__traceback__)
    else:
        if sent_count != 0:
            return
        failure = EmailNotSent("The delivering backend sent nothing. It may have suppressed an error.")
    raise failure  # Outside the except clause, so that the original exception is not chained.


def _send(stored: dict[str, Any], using: str | None) -> int:
    backend_class = get_delivery_backend_class(using)
    if using is not None:
        connection = mail.mailers[using]  # type: ignore[attr-defined,unused-ignore]
    else:  # Django 6.1 deprecates get_connection(), and creating its SMTP backend without an alias argument.
        connection = backend_class(alias=None) if django.VERSION >= (6, 1) else backend_class()
    if isinstance(connection, smtp.EmailBackend) and connection.timeout is None:
        connection.timeout = SMTP_TIMEOUT_SECONDS
    try:
        connection.open()
        sent_count: int = connection.send_messages([decode_message(stored)])
        return sent_count
    finally:
        with suppress(OSError):  # An error in QUIT must not repeat a message that the server has accepted.
            connection.close()


def _build_failure(error: Exception) -> Exception:
    replies = _get_smtp_replies(error)
    if isinstance(error, _ERRORS_WITH_SAFE_TEXT):
        detail = str(error)
    elif replies:
        detail = ", ".join(sorted({_format_status(code, text) for code, text in replies}))
    elif isinstance(error, OSError) and isinstance(error.errno, int):
        detail = str(error.strerror)
    elif isinstance(status := getattr(error, "status_code", None), int):  # For example, from Anymail.
        detail = f"HTTP status {status}"
    else:
        detail = "(its text is hidden, because it may quote the message)"
    # If every recipient was refused, nobody has the message, so a retry for some of them duplicates nothing.
    is_permanent = replies and all(500 <= code < 600 for code, _text in replies)
    name = get_class_path(error).removeprefix("builtins.")
    return (EmailRejected if is_permanent else EmailNotSent)(f"{name}: {detail}")


def _get_smtp_replies(error: Exception) -> list[tuple[int, bytes | str]]:
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return list(error.recipients.values())
    return [(error.smtp_code, error.smtp_error)] if isinstance(error, smtplib.SMTPResponseException) else []


def _format_status(code: int, text: bytes | str) -> str:
    enhanced = _ENHANCED_STATUS_CODE.match(text) if isinstance(text, bytes) else None
    return f"{code} {enhanced[0].decode()}" if enhanced else str(code)
