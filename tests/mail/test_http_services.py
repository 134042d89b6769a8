"""Anymail's backends talk to a local HTTP server, whose answer decides whether a job is retried."""

import json
import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import pytest
from anymail.message import AnymailMessage
from django.core import mail

from django_pgqueue.models import Failure
from tests.mail.attempts import run_attempts

pytestmark = [pytest.mark.compat, pytest.mark.django_db]
SERVICES = ["mailgun", "postmark", "amazon_ses"]
ADA, BOB, EVE = "ada@example.com", "bob@example.com", "eve@example.com"


class Handler(BaseHTTPRequestHandler):
    server: Any

    def do_POST(self) -> None:
        self.server.last_request = self.rfile.read(int(self.headers["Content-Length"]))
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
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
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


def answer_template(api: Any, *statuses: str) -> None:
    entries = [{"Status": status, "Error": "hunter2"} for status in statuses]
    api.status, api.reply = 200, {"BulkEmailEntryResults": entries}


@pytest.fixture
def template(api: Any, configure: Any) -> None:
    configure("anymail.backends.amazon_ses.EmailBackend")
    AnymailMessage(from_email="shop@example.com", to=[ADA, BOB], bcc=[EVE], template_id="welcome").send()


@pytest.mark.nightly_variants
@pytest.mark.parametrize("status", ["ACCOUNT_THROTTLED", "TRANSIENT_FAILURE", "ACCOUNT_DAILY_QUOTA_EXCEEDED"])
@pytest.mark.parametrize("other", [None, "SUCCESS", "TRANSIENT_FAILURE", "MESSAGE_REJECTED"])
def test_template_that_ses_defers_is_retried(api: Any, template: None, status: str, other: Any) -> None:
    answer_template(api, other or status, status)
    assert run_attempts(1) == "scheduled"
    assert status in Failure.objects.get().message
    expected = [{"ToAddresses": [to], "BccAddresses": [EVE]} for to in (ADA, BOB)]
    if other == "SUCCESS":
        expected = [{"ToAddresses": [BOB]}]
        answer_template(api, status)
    assert run_attempts(2) == "scheduled"
    answer_template(api, *["SUCCESS"] * len(expected))
    assert (run_attempts(1), api.request_count) == ("done", 4)
    assert [each["Destination"] for each in json.loads(api.last_request)["BulkEmailEntries"]] == expected
    for text in ("may have arrived", "hunter2"):
        assert text not in str(list(Failure.objects.values()))


@pytest.mark.parametrize("other", ["TEMPLATE_NOT_FOUND", "MESSAGE_REJECTED", "SUCCESS"])
def test_template_that_ses_refuses_fails_at_once(api: Any, template: None, other: str) -> None:
    answer_template(api, other, "TEMPLATE_NOT_FOUND")
    assert (run_attempts(), api.request_count) == ("failed", 1)
    assert "may have arrived" not in Failure.objects.get().message


@pytest.mark.slow
@pytest.mark.parametrize(("max_attempts", "count"), [(None, 3), ("1", 1)])
def test_boto3_repeats_an_unanswered_request(
    api: Any, configure: Any, settings: Any, monkeypatch: Any, max_attempts: str | None, count: int
) -> None:
    del settings.ANYMAIL["AMAZON_SES_CLIENT_PARAMS"]["config"]
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    for name in ("AWS_MAX_ATTEMPTS", "AWS_RETRY_MODE"):
        monkeypatch.delenv(name, raising=False)
    if max_attempts:
        monkeypatch.setenv("AWS_MAX_ATTEMPTS", max_attempts)
    configure("anymail.backends.amazon_ses.EmailBackend")
    mail.send_mail("Hi", "Text", "shop@example.com", [ADA])
    assert (run_attempts(1), api.request_count) == ("scheduled", count)
    assert (run_attempts(), api.request_count) == ("failed", 2 * count)
