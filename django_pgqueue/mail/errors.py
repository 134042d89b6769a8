"""Classify and describe the errors of delivering backends. `delivery` and `smtp` call this.

A server's reply or a backend's exception can quote the message. The job's failure is visible to operators, so
its description is built only from parts that cannot contain the message.
"""

import errno
import re
import smtplib
import socket
import ssl
from collections.abc import Iterator
from traceback import walk_tb
from types import CodeType
from urllib.error import HTTPError

from django.core.exceptions import ImproperlyConfigured
from django.core.mail import EmailMessage

from ..serialization import get_class_path

# The backend cannot build a request from the message, so every attempt would raise the same error.
_INVALID_MESSAGE_ERRORS = {
    "anymail.exceptions.AnymailInvalidAddress",
    "anymail.exceptions.AnymailSerializationError",
    "anymail.exceptions.AnymailUnsupportedFeature",
}
_ENHANCED_STATUS_CODE = re.compile(rb"[245]\.\d{1,3}\.\d{1,3}\b")  # RFC 3463
_TOO_MANY_RECIPIENTS = re.compile(rb"5\.5\.3\b|too many recipients", re.IGNORECASE)
_TEMPORARY_CLIENT_STATUSES = {408, 409, 423, 425, 429}
_AWS_THROTTLING_CODE = re.compile("Throttl|LimitExceeded")  # These can have the status 400.
TEMPORARY_SES_FAILURES = {"ACCOUNT_DAILY_QUOTA_EXCEEDED", "ACCOUNT_THROTTLED", "TRANSIENT_FAILURE"}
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
_SETUP_ERRORS = (ImproperlyConfigured, ConnectionRefusedError, socket.gaierror, ssl.SSLCertVerificationError)
# The names that urllib3, requests, httpx and botocore give to a failure to connect or to find credentials.
_SETUP_ERROR_NAME = re.compile("Connect(Timeout|Error)|(New|Endpoint)Connection|Proxy|Credential")
_SETUP_FUNCTIONS = {"connect", "create_connection", "do_handshake"}
_LOST_ANSWER_NAME = re.compile(
    "Timeout|Disconnected|Connection(Reset|Aborted|Closed)|ProtocolError|ReadError|IncompleteRead|ChunkedEncoding"
)
_SOCKET_ERROR_MODULES = {"builtins", "http.client", "smtplib", "ssl"}


def is_permanent_error(error: BaseException) -> bool:
    """Return whether every later attempt would get the same error."""
    # A greeting says nothing about the message. Servers also use 554 for too many connections.
    if isinstance(error, smtplib.SMTPConnectError) or not isinstance(error, Exception):
        return False
    if replies := _get_smtp_replies(error):
        return all(is_permanent_reply(code, text) for code, text in replies)
    if failures := get_ses_failures(getattr(error, "response", None)):
        return not failures & TEMPORARY_SES_FAILURES
    if (status := _get_http_status(error)) is not None:
        is_throttled = _AWS_THROTTLING_CODE.search(_get_aws_error_code(error))
        return 400 <= status < 500 and status not in _TEMPORARY_CLIENT_STATUSES and not is_throttled
    # For a message that it cannot render, Django raises a plain ValueError, as a garbled reply could too.
    is_unrenderable = isinstance(error, ValueError) and EmailMessage.message.__code__ in _get_functions(error)
    return is_unrenderable or get_class_path(error) in _INVALID_MESSAGE_ERRORS


def is_permanent_reply(code: int, text: bytes | str) -> bool:
    """Return whether an SMTP reply is a permanent refusal. RFC 5321, 4.5.3.1.10, makes the exception for 552."""
    is_recipient_limit = code == 552 and isinstance(text, bytes) and _TOO_MANY_RECIPIENTS.search(text)
    return 500 <= code < 600 and not is_recipient_limit


def may_have_sent(error: BaseException) -> bool:
    """Return whether a backend may have sent the message before it raised an error.

    An `OSError` or a library's own exception is how a backend reports a failure, unless it hides the service's answer.
    Python's other exceptions and database errors can just as well come from the code that follows a success.
    """
    is_answer_lost = False
    statuses: list[int] = []
    for cause in _iter_causes(error):
        if is_answer_lost and not _hides_answer(cause):
            break  # An earlier error may be that of another server, from which the backend has failed over.
        if _proves_not_sent(cause):
            return False
        is_answer_lost = _hides_answer(cause)
        if is_answer_lost and type(cause).__module__ in _SOCKET_ERROR_MODULES:
            break  # Other libraries wrap such an error, even one from a TLS handshake.
        statuses += _iter_response_statuses(cause)
    if is_answer_lost or statuses:
        return is_answer_lost or max(statuses) < 400
    is_unexpected = type(error).__module__ in ("builtins", "django.db.utils") and not isinstance(
        error, OSError
    )
    return is_unexpected or not isinstance(error, Exception)


def _proves_not_sent(error: BaseException) -> bool:
    codes = [code for code, _text in _get_smtp_replies(error)] or [_get_http_status(error) or 0]
    functions = _get_functions(error)
    smtp_calls = {code.co_name for code in functions if code.co_filename == smtplib.__file__}
    return bool(
        min(codes) >= 300
        or _get_aws_error_code(error)
        or get_ses_failures(getattr(error, "response", None))
        or isinstance(error, _SETUP_ERRORS)
        or _SETUP_ERROR_NAME.search(type(error).__name__)
        or (isinstance(error, OSError) and error.errno in (errno.ENETUNREACH, errno.EHOSTUNREACH))
        or (isinstance(error, OSError) and any(code.co_name in _SETUP_FUNCTIONS for code in functions))
        or (smtp_calls & {"sendmail", "ehlo", "starttls", "login"} and "data" not in smtp_calls)
    )


def _hides_answer(error: BaseException) -> bool:
    is_reading = any(code.co_name in ("getresponse", "getreply") for code in _get_functions(error))
    return is_reading or any(_LOST_ANSWER_NAME.search(base.__name__) for base in type(error).__mro__)


def _iter_response_statuses(error: BaseException) -> Iterator[int]:
    """Yield the statuses of the HTTP responses that the error carries, or that the code which raised it held."""
    if (status := _get_http_status(error)) is not None:
        yield status
    for frame, _line in walk_tb(error.__traceback__):
        for value in list(frame.f_locals.values()):
            if type(value).__name__.endswith("Response"):
                status = getattr(value, "status_code", None) or getattr(value, "status", None)
                if isinstance(status, int):
                    yield status


def describe_error(error: Exception) -> str:
    """Describe an error without quoting the message."""
    if isinstance(error, _ERRORS_WITH_SAFE_TEXT):
        detail = str(error)
    elif replies := _get_smtp_replies(error):
        detail = ", ".join(sorted({describe_reply(code, text) for code, text in replies}))
    elif isinstance(error, OSError) and isinstance(error.errno, int):
        detail = str(error.strerror)
    elif failures := get_ses_failures(getattr(error, "response", None)):
        detail = ", ".join(sorted(failures))
    elif (status := _get_http_status(error)) is not None:
        detail = f"HTTP status {status}"
    else:
        detail = "(its text is only in the worker's log, because it may quote the message)"
    return f"{get_class_path(error).removeprefix('builtins.')}: {detail}"


def describe_reply(code: int, text: bytes | str) -> str:
    """Return only the status codes of an SMTP reply."""
    enhanced = _ENHANCED_STATUS_CODE.match(text) if isinstance(text, bytes) else None
    return f"{code} {enhanced[0].decode()}" if enhanced else str(code)


def get_ses_failures(response: object) -> set[str]:
    """Return the failed statuses in Amazon SES's answer to a template, whose HTTP status is 200 regardless.

    An error of Anymail's carries that answer only if every recipient has failed.
    """
    entries = response.get("BulkEmailEntryResults", ()) if isinstance(response, dict) else ()
    return {entry.get("Status", "SUCCESS") for entry in entries} - {"SUCCESS"}


def _iter_causes(error: BaseException | None) -> Iterator[BaseException]:
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__ or error.__context__


def _get_functions(error: BaseException) -> list[CodeType]:
    return [frame.f_code for frame, _line in walk_tb(error.__traceback__)]


def _get_smtp_replies(error: BaseException) -> list[tuple[int, bytes | str]]:
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return list(error.recipients.values())
    return [(error.smtp_code, error.smtp_error)] if isinstance(error, smtplib.SMTPResponseException) else []


def _get_http_status(error: BaseException) -> int | None:
    response = getattr(error, "response", None)
    if isinstance(response, dict):  # From botocore.
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    elif isinstance(error, HTTPError):
        status = error.code
    else:
        status = getattr(error, "status_code", None) or getattr(response, "status_code", None)
    return status if isinstance(status, int) else None


def _get_aws_error_code(error: BaseException) -> str:
    response = getattr(error, "response", None)
    details = response.get("Error") if isinstance(response, dict) else None
    return str(details.get("Code", "")) if isinstance(details, dict) else ""
