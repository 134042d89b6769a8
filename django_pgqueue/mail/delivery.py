"""Pass a message to the delivering backend, and decide whether to retry. Email tasks and error reports call this.

A server's reply or a backend's exception can quote the message, so only the worker's log gets its text.
"""

import smtplib
from contextlib import suppress
from email.utils import formataddr, getaddresses
from itertools import chain
from typing import Any

from django.core import mail
from django.core.mail.backends import smtp

from ..conf.email import get_default_delivery_mailer, get_delivery_backend_class
from ..current_job import CURRENT_JOB, suppress_errors
from ..exceptions import DoNotRetry, LeaseLost
from ..log import log_extra, logger
from ..serialization import get_class_path
from ..tracebacks import UNRENDERABLE
from .errors import (
    TEMPORARY_SES_FAILURES,
    describe_error,
    get_ses_failures,
    is_permanent_error,
    may_have_sent,
)
from .messages import STANDARD_BACKENDS, decode_message
from .recipients import RecipientLog, digest
from .reuse import ConnectionReuse
from .smtp import ReuseFailed, SmtpObserver

# Django's default is to wait forever, and a job's timeout cannot interrupt a thread that waits on a socket.
SMTP_TIMEOUT_SECONDS = 60
_MAX_LOGGED_CHARS = 500
_REFUSED_STATUSES = {"rejected", "invalid", "failed"}  # Anymail's other statuses mean acceptance.


class EmailNotSent(Exception):
    """Recorded when a delivery fails and a later attempt may succeed."""


class EmailRejected(DoNotRetry):
    """Recorded when a delivery fails and must not be retried automatically."""


def deliver(stored: dict[str, Any], using: str | None, task_path: str, log: RecipientLog) -> None:
    """Send a stored message to its pending recipients through the mailer `using`.

    Raise EmailNotSent or EmailRejected unless every recipient now has the message.
    """
    delivery = _Delivery(task_path, log)
    try:
        delivery.send(stored, using)
        failure = delivery.build_failure()
        log.save_outcome(
            "done" if failure is None else "failed" if isinstance(failure, EmailRejected) else None
        )
    finally:
        delivery.close()
    if failure is not None:
        raise failure


class _Delivery:
    """One attempt to send a message."""

    def __init__(self, task_path: str, log: RecipientLog) -> None:
        self._task_path, self._log = task_path, log
        self._connection: Any = None
        self._reuse: ConnectionReuse | None = None
        self._is_session_clean = False  # Whether an SMTP server has accepted everything.
        self._recipients: list[str] = []
        self._error: BaseException | None = None  # Why some recipients may still lack the message.

    def send(self, stored: dict[str, Any], using: str | None) -> None:
        """Send the message, and record the outcome in the log. Errors are kept for `build_failure()`."""
        try:
            message = decode_message(stored)
            # An email that Django 5.2 has enqueued can have these attributes, which Django 6 refuses.
            for name in ("mixed_subtype", "alternative_subtype"):
                vars(message).pop(name, None)
            self._recipients = _split_addresses(message.recipients())
            self._log.record_recipients(self._recipients)
            if self._log.is_settled:
                return
            self._connection = _create_connection(using or get_default_delivery_mailer())
            if isinstance(self._connection, STANDARD_BACKENDS):  # A service's API may refuse these headers.
                message.extra_headers.update(stored["default_headers"])
            if type(self._connection) is smtp.EmailBackend and self._log.job is not None:
                self._reuse = ConnectionReuse(self._connection, self._log.job)
                if (idle_client := self._reuse.take()) is not None:
                    with suppress(ReuseFailed):
                        self._send_over_smtp(message, idle_client, is_reused=True)
                        return
                    self._reuse.discard()
            self._connection.open()
            if isinstance(client := getattr(self._connection, "connection", None), smtplib.SMTP):
                self._send_over_smtp(message, client, is_reused=False)
            else:
                self._send_through_backend(message)
        except BaseException as error:
            self._record_error(error)

    def build_failure(self) -> BaseException | None:
        """Return the exception with which the attempt must end, if any. It is not chained to the backend's error."""
        error, given_up = self._error, self._log.describe_failures()
        if isinstance(error, LeaseLost) and not self._log.is_settled:
            return error
        if error is None or self._log.is_settled:
            if not given_up:
                return None
            cause = f" The last error was {describe_error(error)}" if isinstance(error, Exception) else ""
            return EmailRejected(given_up + cause)
        if isinstance(error, EmailRejected) or not isinstance(error, Exception):
            return error
        failure_class = EmailRejected if is_permanent_error(error) else EmailNotSent
        reason = str(error) if isinstance(error, EmailNotSent) else describe_error(error)
        text = ". ".join(filter(None, [reason, given_up]))
        return failure_class(text).with_traceback(error.__traceback__)

    def close(self) -> None:
        try:
            if self._reuse is not None and self._is_session_clean:
                self._reuse.keep()
            if self._connection is not None:
                self._connection.close()
        except BaseException as error:  # The outcome is already decided.
            self._log_error(get_class_path(error), error)

    def _send_over_smtp(self, message: mail.EmailMessage, client: smtplib.SMTP, *, is_reused: bool) -> None:
        observer = SmtpObserver(client, self._log, is_reused=is_reused)
        try:
            sent_count = self._call_backend(message)
        finally:
            observer.detach()
        if not observer.was_used:  # A subclass has failed early, or has used another connection.
            has_reconnected = self._connection.connection is not client
            if has_reconnected and self._error is not None and not _is_refusal(self._error):
                self._log.record_transmission(self._recipients)
            self._check_sent_count(sent_count)
        elif sent_count:  # After a failure, a subclass has recovered, such as through another server.
            failed = set(chain.from_iterable(observer.failures))
            still_refused = {each[0] for each in self._log.filter_pending(observer.refusals.keys() - failed)}
            self._log.record_accepted(each for each in failed if each[0] not in still_refused)
        elif observer.error is not None and self._error is None:
            self._record_error(observer.error)
        if self._error is observer.error and isinstance(self._error, UnicodeEncodeError):
            self._error = smtplib.SMTPResponseException(553, b"5.6.7 The sender's address is not ASCII")
        if replies := {address: reply for (address, _position), reply in observer.refusals.items()}:
            if observer.error is None:
                self._log_error("a refusal", smtplib.SMTPRecipientsRefused(replies))
            # The log has settled the permanent refusals. No other message's failure may end the retries of the rest.
            deferred = {key[0]: observer.refusals[key] for key in self._log.filter_pending(observer.refusals)}
            if deferred and (self._error is None or is_permanent_error(self._error)):
                self._error = smtplib.SMTPRecipientsRefused(deferred)
        self._is_session_clean = observer.was_used and not replies and self._error is None

    def _send_through_backend(self, message: mail.EmailMessage) -> None:
        pending = self._log.filter_pending(self._recipients)
        if pending != self._recipients:  # An API has no envelope apart from these fields.
            for field in ("to", "cc", "bcc"):
                setattr(message, field, self._log.filter_pending(_split_addresses(getattr(message, field))))
            if not message.to:  # Most services require this field.
                message.to, message.cc = message.cc, []
        self._log.record_transmission(pending)
        sent_count = self._call_backend(message)

        # Anymail can raise or return 0 for an accepted message, and return 1 for a refused one.
        status: Any = getattr(message, "anymail_status", None)
        if set(getattr(status, "status", None) or ()) - {None}:
            self._record_anymail_status(status, pending)
        elif self._error is None:
            if sent_count == 0:
                self._log.record_not_sent(pending)
            else:
                self._log.record_accepted(pending)
            self._check_sent_count(sent_count)
        elif _is_refusal(self._error) or _failed_before_anymail_request(status, self._error):
            self._log.record_not_sent(pending)

    def _record_anymail_status(self, status: Any, pending: list[str]) -> None:
        response = status.esp_response
        # Postmark refuses the whole request if one address is invalid, and calls the other recipients unknown.
        refusals = _REFUSED_STATUSES if getattr(response, "ok", True) else {*_REFUSED_STATUSES, "unknown"}
        refused = {to: each.status for to, each in status.recipients.items() if each.status in refusals}
        if refused and self._error is None:
            self._log_error("a refusal", getattr(response, "text", response))
        # Anymail calls these failed too.
        if deferrals := get_ses_failures(response) & TEMPORARY_SES_FAILURES:
            self._error = EmailNotSent(f"Amazon SES answered {', '.join(sorted(deferrals))}")
            self._log.record_not_sent(pending)
            # Each accepted copy includes the Cc and Bcc recipients.
            if len(refused) < len(status.recipients):
                failed = set(map(digest, refused))
                self._log.record_accepted(address for address in pending if digest(address) not in failed)
            return
        self._error = None
        self._log.record_refused(refused)
        # The service may have omitted a recipient from its reply, or spelled the address differently.
        others = [address for address in pending if not self._log.is_refused(address)]
        if len(refused) < len(status.recipients):
            self._log.record_accepted(others)
        else:
            self._log.record_refused(dict.fromkeys(others, min(refused.values())))

    def _call_backend(self, message: mail.EmailMessage) -> int | None:
        try:
            sent_count: int | None = self._connection.send_messages([message])
        except ReuseFailed:
            raise
        # Anymail's post_send receivers can raise anything after the acceptance.
        except BaseException as error:
            self._record_error(error)
            return None
        return sent_count

    def _check_sent_count(self, sent_count: int | None) -> None:
        if sent_count == 0:
            self._error = EmailRejected(
                "The delivering backend sent nothing. It may have cancelled the message or suppressed an error."
            )

    def _record_error(self, error: BaseException) -> None:
        self._error = error
        self._log_error(get_class_path(error), error)

    def _log_error(self, label: str, reason: object) -> None:
        text = UNRENDERABLE
        with suppress_errors(Exception):
            text = str(reason)[:_MAX_LOGGED_CHARS]
        job = CURRENT_JOB.get()
        # If a handler emails this record, the task's path ends the loop of reports.
        logger.warning(
            "Job %s (%s): the delivery ended with %s: %s",
            job and job.lease.job_id,
            self._task_path,
            label.removeprefix("builtins."),
            text,
            extra={**log_extra("email_error", job and job.lease), "task": self._task_path},
        )


def _is_refusal(error: BaseException) -> bool:
    return not may_have_sent(error) or is_permanent_error(error)


def _create_connection(using: str | None) -> Any:
    backend_class = get_delivery_backend_class(using)
    # Django deprecates get_connection(), and creating its SMTP backend without an alias argument.
    connection = backend_class(alias=None) if using is None else mail.mailers[using]
    if isinstance(connection, smtp.EmailBackend) and connection.timeout is None:
        connection.timeout = SMTP_TIMEOUT_SECONDS
    return connection


def _split_addresses(fields: list[str]) -> list[str]:
    """Return one item for each mailbox. Anymail accepts several in one string."""
    addresses: list[str] = []
    for field in fields:
        pairs = getaddresses([field])
        is_list = len(pairs) > 1 and all("@" in address and address.isascii() for _name, address in pairs)
        addresses += map(formataddr, pairs) if is_list else [field]
    return addresses


def _failed_before_anymail_request(status: Any, error: BaseException) -> bool:
    """Return whether the error came from a `pre_send` receiver, for example. Anymail wraps those of a request."""
    is_api_error = any(base.__name__ == "AnymailAPIError" for base in type(error).__mro__)
    is_unanswered = status is not None and status.esp_response is None
    return is_unanswered and isinstance(error, Exception) and not is_api_error
