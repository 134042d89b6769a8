"""Fixtures for the browser tests: a shared browser, sample incident data and a logged-in superuser."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest
from django.conf import settings
from django.contrib.auth.models import User
from django.test import Client, override_settings

from django_pgqueue.admin.base import ReadOnlyAdmin
from tests.support import incident
from tests.support.incident import Incident

from .checker import PageChecker, open_browser
from .policy import get_strict_policy_settings

if TYPE_CHECKING:
    from playwright.sync_api import Browser


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    """Yield the browser. Django's async safety check is disabled because Playwright runs an event loop in
    this thread.
    """
    with pytest.MonkeyPatch.context() as patch, open_browser() as browser:
        patch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
        yield browser


@pytest.fixture(scope="session")
def strict_csp() -> Iterator[None]:
    """Enable a strict Content Security Policy. This must run before the live server loads its middleware."""
    with override_settings(**get_strict_policy_settings()):
        yield


@pytest.fixture
def sample_incident(transactional_db: None) -> Incident:
    """Populate the database with the sample incident."""
    return incident.create_incident()


@pytest.fixture
def superuser_client(transactional_db: None) -> Client:
    """Return a client logged in as a superuser."""
    client = Client()
    client.force_login(User.objects.create(username="boss", is_staff=True, is_superuser=True))
    return client


@pytest.fixture
def checker(
    strict_csp: None,
    browser: Browser,
    live_server: Any,
    monkeypatch: pytest.MonkeyPatch,
    superuser_client: Client,
) -> Iterator[PageChecker]:
    """Yield a PageChecker logged in as a superuser, with a strict Content Security Policy enabled."""
    monkeypatch.setattr(ReadOnlyAdmin, "list_per_page", 5)  # More rows would only slow down axe-core.
    with browser.new_context() as context:
        session = superuser_client.cookies[settings.SESSION_COOKIE_NAME].value
        context.add_cookies(
            [{"name": settings.SESSION_COOKIE_NAME, "value": session, "url": live_server.url}]
        )
        yield PageChecker(context.new_page(), live_server.url)
