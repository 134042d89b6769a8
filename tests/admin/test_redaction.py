"""Tests for detecting and redacting secrets in the admin."""

import json
import time
from collections.abc import Callable

import pytest
from django.contrib import admin
from django.core.management import CommandError
from django.test import Client
from django.urls import reverse

from django_pgqueue.models import Job, Schedule
from django_pgqueue.redaction import REDACTED, is_secret, redact_secrets
from tests.admin.paths import JOBS
from tests.admin.search import search_jobs
from tests.support.commands import run_jobs_command
from tests.support.known_tasks import define_task

SECRET_NAMES = """
password passwd db_pass userPassword PASSWORDS pwd passphrase api_key apiKey X-API-Key APIKey apikey
access_key accessKey AWS_SECRET_ACCESS_KEY private-key key secret client_secret token tokens csrftoken
access-token refreshToken auth Authorization oauth_token OAuth2Token bearer jwt signature cookie
HTTP_COOKIE session sessionid sessionId session_key otp totp pin iban IBAN customerIban dsn SENTRY_DSN
cvv cvv2 cvc pan card_number cardNumber creditCard ssn credentials
"""
NON_SECRET_NAMES = """
author authority max_tokens maxTokens token_count total_tokens min_password_length tokenizer keyboard
keyword monkey passenger compass bypass passage capital rapid spanish panel company pinned spinning
option session_count obsession primary_key idempotency-key cacheKey expansion secretary description
"""


def test_secret_names_are_detected() -> None:
    assert [name for name in SECRET_NAMES.split() if not is_secret(name)] == []


def test_names_resembling_secrets_are_not_redacted() -> None:
    assert [name for name in NON_SECRET_NAMES.split() if is_secret(name)] == []


@pytest.mark.parametrize(
    "credentials", ["TOKEN", "TOKEN:", "TOKEN:X", "TOKEN:x-oauth-basic", "ada@example.com:hunter2"]
)
def test_token_in_place_of_a_user_name_is_redacted(credentials: str) -> None:
    assert redact_secrets(f"https://{credentials}@host:80/a@b") == f"https://{REDACTED}@host:80/a@b"


@pytest.mark.parametrize(
    "url", ["https://host/@ada", "https://host?to=a@b", "https://host#a@b", "https://host a@b"]
)
def test_at_sign_after_the_host_is_not_redacted(url: str) -> None:
    assert redact_secrets(url) == url


def test_passwords_in_urls_are_redacted() -> None:
    redacted = redact_secrets(
        ["see postgres://shop:hunter2@db/shop and redis://:p@ss@cache:6379/0", "https://a:80/b@c"]
    )
    assert redacted == [
        f"see postgres://{REDACTED}@db/shop and redis://{REDACTED}@cache:6379/0",
        "https://a:80/b@c",
    ]


@pytest.mark.parametrize(
    "url",
    [
        "https://a/b?page=2&token={}&x=1",
        "https://a/b?X-Amz-Signature={}&X-Amz-Expires=60",
        "https://a/b?sig={}#top",
        "see https://a/#access_token={} and https://b/?api%5Fkey={}",
        "/reset?user[password]={}",
        "https://a/?x=1&amp;apiKey={}",
        "https://a/?next=https://b/?token={}&x=1",
        "https://a/?next=https%3A%2F%2Fb%3Ftoken%3D{}&x=1",
        "https://a/?author=ada&max_tokens=5&token=&x=1",
    ],
)
def test_secret_url_parameters_are_redacted(url: str) -> None:
    assert redact_secrets(url.replace("{}", "hunter/2==")) == url.replace("{}", REDACTED)


def test_url_keys_are_redacted_without_losing_an_entry() -> None:
    hidden = f"https://{REDACTED}@a/"
    redacted = redact_secrets({"https://x@a/": 1, "https://y@a/": 2, f"{hidden} (2)": 3, "https://z@a/": 4})
    assert redacted == {hidden: 1, f"{hidden} (3)": 2, f"{hidden} (2)": 3, f"{hidden} (4)": 4}
    assert redact_secrets(redacted) == redacted


@pytest.mark.django_db
def test_secret_in_url_key_is_neither_shown_nor_matched(
    superuser_client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    define_task(monkeypatch, "shop.t")
    hooks = {"https://a/?sig=hunter2": "first", "https://a/?sig=hunter3": "second"}
    call = {"args": [], "kwargs": {"hooks": hooks}}
    job = Job.objects.create(task="shop.t", payload=call, headers=hooks, result=hooks)
    schedule = Schedule.objects.create(name="s", task="t", rule="0 3 * * *", arguments=call)
    urls = [f"{JOBS}{job.pk}/change/", f"/admin/django_pgqueue/schedule/{schedule.pk}/change/"]
    for column in ("payload", "headers", "result"):
        urls.append(reverse("admin:django_pgqueue_job_download", args=[job.pk, column]))
    texts = [superuser_client.get(url).text for url in urls]
    for text in (
        *texts,
        run_jobs_command("list", "--payload")[0],
        run_jobs_command("list", "--payload", "--json")[0],
    ):
        assert "hunter" not in text and "first" in text and "second" in text
    assert "hunter" not in superuser_client.get(JOBS).text
    assert search_jobs(superuser_client, "second") == [job.pk]
    assert search_jobs(superuser_client, "hunter2") == []
    with pytest.raises(CommandError, match="redacted"):
        run_jobs_command("list", f"--where=hooks={json.dumps(hooks)}")


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "a" * 500_000,
        "://" * 200_000,
        "://a:" * 100_000,
        "A" * 500_000,
        "?a" * 200_000,
        "?sig=" * 100_000,
        "?" + "%3F" * 100_000,
    ],
    ids=lambda text: text[:6],
)
def test_redacting_long_strings_is_fast(text: str) -> None:
    started = time.process_time()
    redact_secrets({text: text})
    assert time.process_time() - started < 2


def test_schedule_arguments_are_redacted(
    make_staff_client: Callable[..., Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    define_task(monkeypatch, "shop.tasks.x")
    row = Schedule.objects.create(
        name="s", task="shop.tasks.x", rule="0 3 * * *", arguments={"args": ["marker"], "kwargs": {}}
    )
    url = f"/admin/django_pgqueue/schedule/{row.pk}/change/"
    client = make_staff_client("view_schedule")
    assert "marker" in client.get(url).content.decode()
    monkeypatch.setattr(type(admin.site.get_model_admin(Schedule)), "redact", lambda self, value: "nothing")
    assert "marker" not in client.get(url).content.decode()
