"""Fixtures that turn on the email backend and run a real SMTP server."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from django.test import override_settings

from django_pgqueue.mail.reuse import close_idle_connections
from tests.admin.conftest import make_staff_client, run_action, superuser_client  # noqa: F401
from tests.mail.backends import LOCMEM, SMTP, build_email_settings
from tests.mail.smtp_server import MailServer


@pytest.fixture
def configure() -> Iterator[Callable[..., None]]:
    """Yield a function that applies `build_email_settings()` until the end of the test."""
    with ExitStack() as stack:

        def apply(backend: str = LOCMEM, **options: Any) -> None:
            stack.enter_context(override_settings(**build_email_settings(backend, **options)))

        yield apply


@pytest.fixture
def queued(db: None, configure: Callable[..., None]) -> None:
    """Enqueue messages, and deliver them to `mail.outbox`."""
    configure()


@pytest.fixture
def server(configure: Callable[..., None]) -> Iterator[MailServer]:
    """Enqueue messages, and deliver them to an SMTP server that the test must start."""
    server = MailServer()
    configure(SMTP, port=server.port)
    yield server
    close_idle_connections()
    server.stop()
