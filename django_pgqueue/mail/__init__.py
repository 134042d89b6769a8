"""An email backend that enqueues each message, and the tasks that deliver the messages.

Jobs store the paths of the tasks, so the tasks must stay in this module. A worker imports it for its first email job.
"""

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from functools import partial
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.mail import EmailMessage
from django.core.mail.backends.base import BaseEmailBackend
from django.db import transaction
from django.tasks import task_backends

from ..conf import get_backend_queues
from ..conf.email import (
    get_delivery_backend_class,
    get_email_queue,
    get_email_task_backend,
    is_addressed_to_admins,
)
from ..constants import EMAIL_REPORT_TASK, EMAIL_TASK
from ..current_job import reraise_interruption, suppress_errors
from ..exceptions import InvalidPayload
from ..jobs.running.local_job import CURRENT_JOB
from ..log import REPORTED_TASK, log_extra, logger
from ..retry import Backoff
from ..tasks.backends import is_queue_backend
from ..tasks.base import PgTask, task
from ..tasks.batches import limit_count
from .delivery import deliver
from .messages import TOO_LARGE, encode_message
from .recipients import RecipientLog
from .reports import commit_independently, is_called_by_log_handler

__all__ = ["EmailBackend"]

MAX_MESSAGES = 100_000
_Call = tuple["PgTask[..., None]", dict[str, Any]]  # An email task and its stored message.

_email_task = task(
    backend=get_email_task_backend(),
    # A task must be declared with a valid queue. The email backend chooses the queue of each job.
    queue_name=min(get_backend_queues(get_email_task_backend()), default="default"),
    sensitive_arguments=["message"],
    max_attempts=60,  # About a day, with this backoff.
    backoff=Backoff(base=timedelta(seconds=5), cap=timedelta(minutes=30)),
    timeout=timedelta(minutes=10),
)


@_email_task
def send_email(message: dict[str, Any], using: str | None = None) -> None:
    """Deliver a message that the email backend has enqueued."""
    deliver(message, using, EMAIL_TASK, _load_recipient_log(EMAIL_TASK))


@_email_task
def send_email_report(message: dict[str, Any], using: str | None = None) -> None:
    """Deliver a message about an email job, such as the report of its failure to ADMINS."""
    deliver(message, using, EMAIL_REPORT_TASK, _load_recipient_log(EMAIL_REPORT_TASK))


def _load_recipient_log(task_path: str) -> RecipientLog:
    job = CURRENT_JOB.get()  # If another task backend runs the email task, this is None or the sender's job.
    return RecipientLog(job if job and job.lease.task == task_path else None)


class EmailBackend(BaseEmailBackend):
    """An email backend that enqueues one job for each message, in the caller's transaction.

    A message from a log handler, such as an error report to `ADMINS`, is enqueued outside that transaction. If that
    fails, it is sent directly.

    Args:
        fail_silently: Whether to log a warning, instead of raising an exception, if the messages cannot be
            enqueued. An invalid message raises an exception in either case.
        using: With `MAILERS`, the alias of the mailer that delivers the messages.
        queue_name: The queue for the jobs. Defaults to the `EMAIL_QUEUE` option.
        alias: The backend's own alias in `MAILERS`, which Django passes.
        **kwargs: Must be None. Options such as `password` belong to the delivering backend.

    Raises:
        ImproperlyConfigured: If another option is given.

    Example::

        MAILERS = {
            "default": {"BACKEND": "django_pgqueue.mail.EmailBackend", "OPTIONS": {"using": "smtp"}},
            "smtp": {"OPTIONS": {"host": "smtp.example.com"}},
        }
    """

    def __init__(
        self,
        fail_silently: bool = False,
        *,
        using: str | None = None,
        queue_name: str | None = None,
        alias: str | None = None,
        **kwargs: Any,
    ) -> None:
        # Django passes username=None and password=None, and private arguments for its own base class.
        if unknown := [name for name, value in kwargs.items() if value is not None and name[0] != "_"]:
            raise ImproperlyConfigured(
                f"The queue's email backend does not accept {', '.join(unknown)}, because jobs store no"
                " connection settings. Configure the delivering backend instead."
            )
        super().__init__(alias=alias)
        self.fail_silently = fail_silently
        self.using = using
        self.queue_name = queue_name

    def send_messages(self, email_messages: Iterable[EmailMessage]) -> int:
        """Enqueue either all of the messages or none. Messages without recipients are skipped.

        Args:
            email_messages: The messages, which are not changed.

        Returns:
            The number of messages that were enqueued.

        Raises:
            ValueError: If a header or an address is invalid, and one of Django's backends delivers the message.
            InvalidPayload: If a message is too large, or has an attribute that cannot be stored.
            InvalidTask: If there are more than 100,000 messages.
            ImproperlyConfigured: If the delivering backend or the queue is invalid.
        """
        if is_called_by_log_handler():
            return sum(map(self._send_report, email_messages))
        calls = self._encode(email_messages)
        queue_name = get_email_queue(self.queue_name)
        try:
            if calls:
                self._enqueue(calls, queue_name)
        except InvalidPayload as error:  # The messages are valid JSON, so only their size remains.
            raise InvalidPayload(TOO_LARGE.format(error)) from None
        except Exception as error:
            reraise_interruption(error)
            if not self.fail_silently:
                raise
            logger.warning(
                "Could not enqueue an email, which is lost because of fail_silently: %s",
                type(error).__name__,  # A database error can quote the row.
                # With this task, a handler that emails the record cannot cause another one.
                extra={**log_extra("email_not_enqueued"), "task": EMAIL_REPORT_TASK},
            )
            return 0
        return len(calls)

    def _send_report(self, message: EmailMessage) -> bool:
        """Enqueue a log handler's message, or else deliver it. An exception would reach the code that logs."""
        try:
            if not (calls := self._encode([message])):
                return False
            if not self._enqueue_report(calls):
                deliver(calls[0][1], self.using, EMAIL_REPORT_TASK, RecipientLog(None))
        except Exception as error:
            reraise_interruption(error)
            logger.warning(
                "Could not enqueue or send a log handler's email (%s), which is lost: %s",
                EMAIL_REPORT_TASK,  # With this task, a handler that emails the record cannot cause another one.
                type(error).__name__,
                extra={**log_extra("email_not_enqueued"), "task": EMAIL_REPORT_TASK},
            )
            return False
        return True

    def _enqueue_report(self, calls: list[_Call]) -> bool:
        with suppress_errors(Exception):
            enqueue = partial(self._enqueue, calls, get_email_queue(self.queue_name))
            backend = task_backends[get_email_task_backend()]
            if is_queue_backend(backend) and backend.has_workers:
                return commit_independently(enqueue, backend.database)
            enqueue()
            return True
        return False

    def _encode(self, email_messages: Iterable[EmailMessage]) -> list[_Call]:
        backend_class = get_delivery_backend_class(self.using)
        calls: list[_Call] = []
        attachments: list[Any] = []
        for message in limit_count(email_messages, MAX_MESSAGES, "emails"):
            if message.recipients() and (email_task := _choose_task(message)):
                stored = encode_message(message, backend_class)
                if stored["attachments"] != attachments:  # A mailing holds one copy of its attachments.
                    attachments = stored["attachments"]
                calls.append((email_task, {**stored, "attachments": attachments}))
        return calls

    def _enqueue(self, calls: list[_Call], queue_name: str) -> None:
        alias = get_email_task_backend()
        backend = task_backends[alias]
        block: AbstractContextManager[None] = nullcontext()
        if is_queue_backend(backend) and backend.has_workers and (self.fail_silently or len(calls) > 1):
            # The savepoint keeps a suppressed error from breaking the caller's transaction.
            block = transaction.atomic(using=backend.database)
        with block:
            for email_task, message in calls:
                email_task.using(backend=alias, queue_name=queue_name).enqueue(
                    message=message, using=self.using
                )


def _choose_task(message: EmailMessage) -> PgTask[..., None] | None:
    """Return the task for a message, or None if the message must be dropped to end a loop of error reports.

    A failed email job is logged, and a log handler or a signal receiver may respond with another email, which
    may fail too. Such a report gets its own task, and reports about that task are dropped.
    """
    job = CURRENT_JOB.get()
    # A handler behind a QueueHandler runs on another thread, where only the subject identifies the task.
    # Other messages can have any subject, including text from a user.
    subject = message.subject if is_addressed_to_admins(message.recipients()) else ""
    origin = f"{REPORTED_TASK.get()} {job and job.lease.task} {subject}"
    if EMAIL_REPORT_TASK in origin:
        return None
    return send_email_report if EMAIL_TASK in origin else send_email
