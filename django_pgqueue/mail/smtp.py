"""Follow a message through the `smtplib` connection of Django's SMTP backend. `delivery` uses this.

The backend discards the replies for individual recipients, and does not tell whether an error came before or after the
server had the message. Wrapping the open connection's methods also works for a project's subclass of the backend.
"""

import math
import re
import smtplib
import socket
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from .errors import describe_reply, is_permanent_reply
from .recipients import Recipient, RecipientLog, digest

_CHUNK_BYTES = 16 * 1024
# Portable builds of Python for Linux lack the constant, because they are compiled with old headers.
_TCP_NOTSENT_LOWAT = 25 if sys.platform == "linux" else getattr(socket, "TCP_NOTSENT_LOWAT", None)
# How long a reused connection has for its first reply. A firewall may have dropped it silently.
REUSE_TIMEOUT_SECONDS = 3.0


class ReuseFailed(Exception):
    """Raised if a reused connection has failed and the server cannot have the message, so a new one may send it."""


def _describe_call(call: object) -> str:
    """Return a call's arguments as text, without the MIME boundaries, which differ in each rendering of a message."""
    return re.sub(r"={15}\d+==", "", repr(call))


class SmtpObserver:
    """Sends only to the pending recipients, and records what the server replies for each.

    A subclass may send an address several messages. They are told apart by their order, because their bytes can differ
    between attempts. Only a call that equals the previous one, which has raised, is a repeat of that message.

    The server may have closed a reused connection, or may refuse more than some number of messages in a session. With
    `is_reused`, any refusal, or an error before the message's end, therefore raises ReuseFailed, and is not recorded.

    Attributes:
        was_used: Whether the backend has sent through the connection.
        error: The last error of a transmission, which the backend may have suppressed.
        failures: The recipients of each call that has raised and was not repeated.
        refusals: The replies for the recipients that the server has refused, temporarily or permanently.
    """

    def __init__(self, client: smtplib.SMTP, log: RecipientLog, *, is_reused: bool) -> None:
        self.was_used = False
        self.error: Exception | None = None
        self.failures: list[list[tuple[str, int]]] = []
        self.refusals: dict[tuple[str, int], tuple[int, bytes]] = {}
        self._client, self._log, self._is_reused = client, log, is_reused
        self._message_counts: Counter[str] = Counter()  # By mailbox, including the current message.
        self._envelope: list[Recipient] = []  # The recipients that the server has agreed to.
        self._failed_call: object = None  # The previous call's arguments, if it has raised.
        self._is_transmitted = False
        self._timeout: float | None = None  # A reused socket's usual timeout.
        self._sendmail, self._rcpt, self._send = client.sendmail, client.rcpt, client.send
        vars(client).update(sendmail=self.sendmail, rcpt=self.rcpt, send=self.send)
        # Otherwise, the kernel buffers megabytes, and their upload counts toward the timeout for the reply.
        if _TCP_NOTSENT_LOWAT is not None:  # Windows lacks the option.
            with suppress(AttributeError, OSError):
                client.sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, 4 * _CHUNK_BYTES)  # type: ignore[union-attr]

    def detach(self) -> None:
        """Restore the connection's methods, so that the connection knows nothing of this message."""
        for name in ("sendmail", "rcpt", "send"):
            del vars(self._client)[name]

    def sendmail(self, from_addr: str, to_addrs: str | Sequence[str], *args: Any, **kwargs: Any) -> Any:
        """Send the message to the recipients who still need it, and record the outcome for each."""
        self.was_used = True
        addresses = [to_addrs] if isinstance(to_addrs, str) else list(to_addrs)
        call = (from_addr, addresses, args, kwargs)
        if self._failed_call and _describe_call(call) == _describe_call(self._failed_call):
            pending = self.failures.pop()  # Including those that the server has just refused.
        else:
            self._message_counts.update(set(map(digest, addresses)))
            self._log.record_envelope(recipients := list(map(self._add_position, addresses)))
            pending = self._log.filter_pending(recipients)
        self._failed_call = None
        if not pending:
            return {}
        self._envelope, self._is_transmitted = [], False
        if self._is_reused and (sock := self._client.sock):
            self._timeout = sock.gettimeout()
            sock.settimeout(min(self._timeout or math.inf, REUSE_TIMEOUT_SECONDS))
        try:
            refusals = self._sendmail(from_addr, [address for address, _position in pending], *args, **kwargs)
        except Exception as error:
            if self._is_reused and not self._is_transmitted and isinstance(error, OSError):
                raise ReuseFailed from None
            self.error, self._failed_call = error, call
            self.failures.append(pending)
            if isinstance(error, smtplib.SMTPDataError) and self._is_transmitted and error.smtp_code >= 400:
                self._log.record_not_sent(self._envelope)
                if self._is_reused:
                    raise ReuseFailed from None
            raise
        self._log.record_accepted(self._envelope)
        return refusals

    def rcpt(self, recip: str, *args: Any, **kwargs: Any) -> tuple[int, bytes]:
        """Name a recipient, and remember the server's reply."""
        if self._is_reused and (sock := self._client.sock):
            sock.settimeout(self._timeout)
        try:
            code, text = reply = self._rcpt(recip, *args, **kwargs)
        except UnicodeEncodeError:  # Nothing was sent. RFC 6531 has this reply for a client without SMTPUTF8.
            code, text = reply = 553, b"5.6.7 The address is not ASCII"
        if code in (250, 251):
            self._envelope.append(self._add_position(recip))
        elif self._is_reused:
            raise ReuseFailed
        else:
            self.refusals[self._add_position(recip)] = reply
            if is_permanent_reply(code, text):
                self._log.record_refused({self._add_position(recip): describe_reply(code, text)})
        return reply

    def _add_position(self, address: str) -> tuple[str, int]:
        return address, self._message_counts[digest(address)]

    def send(self, data: Any) -> None:
        """Send the message in chunks, because a socket's timeout limits a whole call of `sendall()`."""
        if not (isinstance(data, bytes) and data.endswith(b"\r\n.\r\n")):  # A command.
            # A subclass may end the session before the outcome is saved.
            if data in ("quit\r\n", "QUIT\r\n"):
                self._log.save()
            self._send(data)
            return
        *offsets, last_offset = range(0, len(data), _CHUNK_BYTES)
        try:
            for offset in offsets:
                self._send(data[offset : offset + _CHUNK_BYTES])
            # The server discards a message whose end it has not received.
            self._log.record_transmission(self._envelope)
            self._is_transmitted = True
            self._send(data[last_offset:])
        except BaseException:
            self._client.close()  # The server would take QUIT for a line of the message, and not reply.
            raise
