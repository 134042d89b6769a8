"""An SMTP server with STARTTLS that replies as slowly as a remote one. It needs `openssl` on PATH."""

import asyncio
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import SMTP

from .server import WORK

REPLY_SECONDS = 0.02


@dataclass(slots=True)
class MailServer:
    """The server's address and its count of messages. `connected_after` has that count for each new connection."""

    port: int
    certificate: Path
    reply_seconds: float
    messages: int = 0
    connected_after: list[int] = field(default_factory=list)

    def handle_STARTTLS(self, *args: object) -> bool:
        self.connected_after.append(self.messages)
        return True

    async def handle_DATA(self, *args: object) -> str:
        self.messages += 1
        return "250 OK"


class SlowSession(SMTP):
    async def push(self, status: str) -> None:
        if status[3:4] != "-":  # The last line of a reply.
            await asyncio.sleep(self.event_handler.reply_seconds)
        await super().push(status)


class SlowController(Controller):
    def factory(self) -> SMTP:
        return SlowSession(self.handler, **self.SMTP_kwargs)


@contextmanager
def run_mail_server(reply_seconds: float = REPLY_SECONDS) -> Iterator[MailServer]:
    """Run the server on a thread, with a new self-signed certificate."""
    certificate, key = WORK / "smtp.crt", WORK / "smtp.key"
    options = "req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1"
    subprocess.run(
        ["openssl", *options.split(), "-out", certificate, "-keyout", key], check=True, capture_output=True
    )
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        server = MailServer(probe.getsockname()[1], certificate, reply_seconds)
    controller = SlowController(
        server, "127.0.0.1", server.port, server_hostname="localhost", tls_context=context
    )
    controller.start()
    try:
        yield server
    finally:
        controller.stop()
