"""A project's own backend is retried through an outage, but not after it may have sent the message."""

import socket
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable
from smtplib import SMTPException
from typing import Any

import pytest
import requests
from django.core import mail
from django.core.mail.backends import base, smtp

from tests.mail.attempts import run_attempts
from tests.mail.smtp_server import MailServer
from tests.mail.test_http_services import api  # noqa: F401

pytestmark = [pytest.mark.compat, pytest.mark.django_db]
ADA = "ada@example.com"


class ServiceError(Exception):
    pass


class CustomBackend(base.BaseEmailBackend):
    post: Any = None

    def send_messages(self, email_messages: Any) -> int:
        CustomBackend.post()
        return 1


@pytest.fixture
def send(configure: Any, monkeypatch: pytest.MonkeyPatch) -> Callable[[Any], None]:
    def send_with(post: Any) -> None:
        configure(f"{__name__}.CustomBackend")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setattr(CustomBackend, "post", post)
        mail.send_mail("Hi", "Text", None, [ADA])

    return send_with


def post_with_urllib(url: str) -> None:
    try:
        with urllib.request.urlopen(url, b"Hi", timeout=10) as response:
            raise ServiceError(response.status)
    except urllib.error.HTTPError as error:
        error.close()  # It holds the response's socket.
        raise


def post_and_check(url: str) -> None:
    response = requests.post(url, b"Hi", timeout=10)
    raise RuntimeError(response.status_code)


def post_and_parse(url: str) -> None:
    response = requests.post(url, b"Hi", timeout=10)
    response.json()["id"]


@pytest.mark.parametrize("post", [post_with_urllib, post_and_check, post_and_parse])
@pytest.mark.parametrize(
    ("status", "expected"), [(503, ("scheduled", 4)), (200, ("failed", 2)), (None, ("failed", 2))]
)
def test_answer_of_the_service_decides(api: Any, send: Any, post: Any, status: Any, expected: Any) -> None:  # noqa: F811
    api.status = status
    send(lambda: post(f"http://127.0.0.1:{api.server_port}/"))
    assert (run_attempts(4), api.request_count) == expected


@pytest.mark.parametrize(
    ("error", "state"),
    [
        *((error, "scheduled") for error in (ServiceError, ConnectionError, OSError, SMTPException)),
        (requests.ConnectionError, "scheduled"),
        *(
            (error, "failed")
            for error in (TimeoutError, ConnectionResetError, requests.ReadTimeout, KeyError)
        ),
    ],
)
def test_reported_failure_is_retried_unless_it_hides_the_answer(send: Any, error: Any, state: str) -> None:
    def post() -> None:
        raise error

    send(post)
    assert run_attempts(4) == state


def test_stalled_tls_handshake_is_retried(send: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        send(lambda: requests.post(f"https://127.0.0.1:{listener.getsockname()[1]}/", timeout=0.1))
        assert run_attempts(3) == "scheduled"


def test_unanswered_request_after_a_failover_is_sent_twice(api: Any, send: Any) -> None:  # noqa: F811
    def post() -> None:
        try:
            raise ConnectionRefusedError
        except OSError:
            post_and_check(f"http://127.0.0.1:{api.server_port}/")

    send(post)
    assert (run_attempts(), api.request_count) == ("failed", 2)


class ReconnectingBackend(smtp.EmailBackend):
    def send_messages(self, email_messages: Any) -> int:
        try:
            return super().send_messages(email_messages)
        except SMTPException:
            self.close()
            return super().send_messages(email_messages)


@pytest.mark.parametrize("reply", ["451 Later", "554 No"])
def test_smtp_backend_that_fails_over_sends_one_copy(server: MailServer, configure: Any, reply: str) -> None:
    configure(f"{__name__}.ReconnectingBackend", port=server.port)
    server.data_replies = [reply, "250 OK"] * 6
    server.start()
    mail.send_mail("Hi", "Text", None, [ADA])
    assert (run_attempts(), server.copies) == ("done", Counter([ADA]))
