"""Anymail's backends talk to a local HTTP server, whose answer decides whether a job is retried."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest
from django.core import mail

from django_pgqueue.models import Failure
from tests.mail.attempts import run_attempts

pytestmark = [pytest.mark.compat, pytest.mark.django_db]
SERVICES = ["mailgun", "postmark", "amazon_ses"]


class Handler(BaseHTTPRequestHandler):
    server: Any

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.request_count += 1
        if self.server.status is not None:  # Otherwise, disconnect without an answer.
            body = json.dumps(self.server.reply).encode()
            self.send_response(self.server.status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *args: Any) -> None: ...


@pytest.fixture
def api(settings: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    server: Any = HTTPServer(("127.0.0.1", 0), Handler)
    server.request_count, server.status, server.reply = 0, None, {"ErrorCode": 400, "Message": "hunter2"}
    url = f"http://127.0.0.1:{server.server_port}/"
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    settings.ANYMAIL = {
        "MAILGUN_API_KEY": "key",
        "MAILGUN_API_URL": url,
        "POSTMARK_SERVER_TOKEN": "key",
        "POSTMARK_API_URL": url,
        "AMAZON_SES_CLIENT_PARAMS": {
            "aws_access_key_id": "key",
            "aws_secret_access_key": "key",
            "region_name": "us-east-1",
            "endpoint_url": url,
            "config": {"retries": {"total_max_attempts": 1}},
        },
    }
    threading.Thread(target=server.serve_forever, args=[0.01]).start()
    yield server
    server.shutdown()
    server.server_close()


@pytest.fixture(params=SERVICES)
def enqueued(request: Any, api: Any, configure: Any) -> None:
    configure(f"anymail.backends.{request.param}.EmailBackend")
    mail.send_mail("Hi", "Text", "shop@example.com", ["ada@example.com"])


@pytest.mark.parametrize("status", [400, 401, 422])
def test_permanent_error_fails_at_once(api: Any, enqueued: None, status: int) -> None:
    api.status = status
    assert (run_attempts(), api.request_count) == ("failed", 1)
    assert f"HTTP status {status}" in Failure.objects.get().message
    assert "hunter2" not in str(Failure.objects.values().get())


@pytest.mark.parametrize("status", [429, 503])
def test_temporary_error_is_retried(api: Any, enqueued: None, status: int) -> None:
    api.status = status
    assert (run_attempts(3), api.request_count) == ("scheduled", 3)


def test_unanswered_request_is_sent_twice(api: Any, enqueued: None) -> None:
    assert (run_attempts(), api.request_count) == ("failed", 2)


def test_unreachable_service_is_retried(api: Any, enqueued: None) -> None:
    api.shutdown()
    api.server_close()
    assert run_attempts(3) == "scheduled"


def test_postmark_refusal_that_names_no_address_fails(api: Any, configure: Any) -> None:
    configure("anymail.backends.postmark.EmailBackend")
    api.status, api.reply = 422, {"ErrorCode": 406, "Message": "The recipient is inactive."}
    mail.send_mail("Hi", "Text", "shop@example.com", ["ada@example.com"])
    assert (run_attempts(), api.request_count) == ("failed", 1)
