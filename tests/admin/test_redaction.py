"""Names whose values the admin hides, and those that only look like them."""

import time
from collections.abc import Callable

import pytest
from django.contrib import admin
from django.test import Client

from django_pgqueue.admin.redaction import REDACTED, is_secret, redact_secrets
from django_pgqueue.models import Schedule

SECRET = """
password passwd db_pass userPassword PASSWORDS pwd passphrase api_key apiKey X-API-Key APIKey apikey
access_key accessKey AWS_SECRET_ACCESS_KEY private-key key secret client_secret token tokens csrftoken
access-token refreshToken auth Authorization oauth_token OAuth2Token bearer jwt signature cookie
HTTP_COOKIE session sessionid sessionId session_key otp totp pin iban IBAN customerIban dsn SENTRY_DSN
cvv cvv2 cvc pan card_number cardNumber creditCard ssn credentials
"""
SHOWN = """
author authority max_tokens maxTokens token_count total_tokens min_password_length tokenizer keyboard
keyword monkey passenger compass bypass passage capital rapid spanish panel company pinned spinning
option session_count obsession primary_key idempotency-key cacheKey expansion secretary description
"""


def test_a_secret_is_known_by_its_name() -> None:
    assert [name for name in SECRET.split() if not is_secret(name)] == []


def test_a_name_that_only_contains_such_letters_is_none() -> None:
    assert [name for name in SHOWN.split() if is_secret(name)] == []


def test_passwords_within_addresses_are_hidden_in_any_text() -> None:
    shown = redact_secrets(
        ["see postgres://shop:hunter2@db/shop and redis://:p@ss@cache:6379/0", "https://a:80/b@c"]
    )
    assert shown == [
        f"see postgres://shop:{REDACTED}@db/shop and redis://:{REDACTED}@cache:6379/0",
        "https://a:80/b@c",
    ]


@pytest.mark.parametrize("text", ["a" * 500_000, "://" * 200_000, "://a:" * 100_000, "A" * 500_000])
def test_a_long_text_or_name_takes_no_time(text: str) -> None:
    began = time.process_time()
    redact_secrets({text: text})
    assert time.process_time() - began < 2


def test_a_schedules_arguments_go_the_same_way(
    staff: Callable[..., Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    row = Schedule.objects.create(
        name="s", task="shop.tasks.x", rule="0 3 * * *", arguments={"args": ["marker"], "kwargs": {}}
    )
    address = f"/admin/django_pgqueue/schedule/{row.pk}/change/"
    client = staff("view_schedule")
    assert "marker" in client.get(address).content.decode()
    monkeypatch.setattr(type(admin.site.get_model_admin(Schedule)), "redact", lambda self, value: "nothing")
    assert "marker" not in client.get(address).content.decode()
