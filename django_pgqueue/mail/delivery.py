"""Pass a job's message to the delivering backend, and decide whether to retry an error. Email tasks call this.

A server's reply or a backend's exception can quote the message. The job's failure is visible to operators, so
it gets a description that is built only from parts that cannot contain the message. Only the worker's log gets
the text.
"""

from __future__ import annotations

import re
import smtplib
import ssl
from traceback import walk_tb
from typing import Any

import django
from django.core import mail
from django.core.exceptions import ImproperlyConfigured
from django.core.mail.backends import smtp

from ..conf import get_default_delivery_mailer, get_delivery_backend_class
from ..exceptions import DoNotRetry
from ..log import CURRENT_JOB, log_extra, logger, suppress_errors
from ..serialization import get_class_path
from ..tracebacks import UNRENDERABLE
from .messages import STANDARD_BACKENDS, decode_message

# Django's default is to wait forever, and a job's timeout cannot interrupt a thread that waits on a socket.
SMTP_TIMEOUT_SECONDS = 60
_MAX_LOGGED_CHARS = 500
_REFUSED_STATUSES = {"rejected", "invalid", "failed"}  # Anymail's other statuses mean acceptance.
# The backend cannot build a request from the message, so every attempt would raise the same error.
_INVALID_MESSAGE_ERRORS = {
    "anymail.exceptions.AnymailInvalidAddress",
    "anymail.exceptions.AnymailSerializationError",
    "anymail.exceptions.AnymailUnsupportedFeature",
}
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
    """Recorded when a delivery fails and must not be retried automatically."""


def deliver(stored: dict[str, Any], using: str | None, task_path: str) -> None:
    """Send a stored message through the mailer `using`, or raise EmailNotSent or EmailRejected."""
    connection = message = sent_count = error = None
    try:
        connection = _create_connection(using or get_default_delivery_mailer())
        message = decode_message(stored)
        if isinstance(connection, STANDARD_BACKENDS):  # A service's API may refuse these headers.
            message.extra_headers.update(stored["default_headers"])
        connection.open()
        sent_count = connection.send_messages([message])
    except BaseException as caught:  # Anymail's post_send receivers can raise anything after the acceptance.
        error = caught  # The failure is raised outside this clause, so that the error is not chained.
        _log_error(task_path, get_class_path(error), error)
    try:
        if connection is not None:
            connection.close()
    except BaseException as caught:  # The outcome is already decided.
        _log_error(task_path, get_class_path(caught), caught)

    # Anymail can raise or return 0 for an accepted message, and return 1 for a refused one.
    anymail_status: Any = getattr(message, "anymail_status", None)
    if statuses := set(getattr(anymail_status, "status", None) or ()) - {None}:
        response = anymail_status.esp_response
        if statuses & _REFUSED_STATUSES:
            if error is None:
                _log_error(task_path, "a refusal", getattr(response, "text", response))
            if not getattr(response, "ok", True):
                statuses.discard("unknown")  # Postmark refuses the whole request if one address is invalid.
        if not statuses <= _REFUSED_STATUSES:
            return
        raise EmailRejected(f"The email service accepted no recipient: {', '.join(sorted(statuses))}.")
    if isinstance(error, Exception):
        raise _build_failure(error).with_traceback(error.__traceback__)
    if error is not None:
        raise error
    if sent_count == 0:
        raise EmailRejected(
            "The delivering backend sent nothing. It may have cancelled the message or suppressed an error."
        )


def _create_connection(using: str | None) -> Any:
    backend_class = get_delivery_backend_class(using)
    if using is not None:
        connection = mail.mailers[using]  # type: ignore[attr-defined,unused-ignore]
    else:  # Django 6.1 deprecates get_connection(), and creating its SMTP backend without an alias argument.
        connection = backend_class(alias=None) if django.VERSION >= (6, 1) else backend_class()
    if isinstance(connection, smtp.EmailBackend) and connection.timeout is None:
        connection.timeout = SMTP_TIMEOUT_SECONDS
    return connection


def _log_error(task_path: str, label: str, reason: object) -> None:
    text = UNRENDERABLE
    with suppress_errors(Exception):
        text = str(reason)[:_MAX_LOGGED_CHARS]
    job = CURRENT_JOB.get()
    # If a handler emails this record, the task's path in the subject ends the loop of reports.
    logger.warning(
        "Job %s (%s): the delivery ended with %s: %s",
        job and job.lease.job_id,
        task_path,
        label.removeprefix("builtins."),
        text,
        extra=log_extra("email_error", job and job.lease),
    )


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
        detail = "(its text is only in the worker's log, because it may quote the message)"
    # If every recipient was refused, nobody has the message, so a retry for some of them duplicates nothing.
    is_permanent = replies and all(500 <= code < 600 for code, _text in replies)
    name = get_class_path(error).removeprefix("builtins.")
    return (EmailRejected if is_permanent or _is_message_invalid(error) else EmailNotSent)(
        f"{name}: {detail}"
    )


def _is_message_invalid(error: Exception) -> bool:
    # For a message that it cannot render, Django raises a plain ValueError, as a garbled reply could too.
    functions = [frame.f_code for frame, _line in walk_tb(error.__traceback__)]
    is_unrenderable = isinstance(error, ValueError) and mail.EmailMessage.message.__code__ in functions
    return is_unrenderable or get_class_path(error) in _INVALID_MESSAGE_ERRORS


def _get_smtp_replies(error: Exception) -> list[tuple[int, bytes | str]]:
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return list(error.recipients.values())
    return [(error.smtp_code, error.smtp_error)] if isinstance(error, smtplib.SMTPResponseException) else []


def _format_status(code: int, text: bytes | str) -> str:
    enhanced = _ENHANCED_STATUS_CODE.match(text) if isinstance(text, bytes) else None
    return f"{code} {enhanced[0].decode()}" if enhanced else str(code)
