"""A file-based email backend that simulates an email provider with support for idempotency keys."""

from collections.abc import Sequence
from pathlib import Path

from django.core.mail import EmailMessage
from django.core.mail.backends.filebased import EmailBackend

from .files import write_once

KEY_HEADER = "Idempotency-Key"


class OutboxBackend(EmailBackend):
    """Write each email to KEY.eml. Drop later emails with the same idempotency key and log them in
    KEY.dropped.

    A dropped email counts as sent, so that a retry succeeds. Emails without a key are handled by Django's
    file-based backend.
    """

    def send_messages(self, email_messages: Sequence[EmailMessage]) -> int:
        keyed = [message for message in email_messages if KEY_HEADER in message.extra_headers]
        for message in keyed:
            self._deliver(message, message.extra_headers[KEY_HEADER])
        others = [message for message in email_messages if message not in keyed]
        return len(keyed) + (super().send_messages(others) if others else 0)

    def _deliver(self, message: EmailMessage, key: str) -> None:
        outbox = Path(self.file_path)
        if not write_once(outbox / f"{key}.eml", message.message().as_bytes()):
            with (outbox / f"{key}.dropped").open("a") as log_file:
                log_file.write(f"{message.subject}\n")
