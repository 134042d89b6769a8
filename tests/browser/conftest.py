"""One browser for all tests here, a site with the incident in its tables, and a superuser who looks at it."""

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

from .visitor import PageChecker, open_browser

if TYPE_CHECKING:
    from playwright.sync_api import Browser


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    """Give the browser. Playwright runs an event loop on this thread, which Django takes for async code."""
    with pytest.MonkeyPatch.context() as patch, open_browser() as browser:
        patch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "1")
        yield browser


@pytest.fixture(scope="session")
def strict_csp() -> Iterator[None]:
    """Give the site a strict policy of content: before its server starts, which reads the middleware once."""
    with override_settings(MIDDLEWARE=["tests.browser.policy.strict_policy", *settings.MIDDLEWARE]):
        yield


@pytest.fixture
def sample_incident(transactional_db: None) -> Incident:
    """Write the incident."""
    return incident.happen()


@pytest.fixture
def superuser_client(transactional_db: None) -> Client:
    """Return a client of a superuser."""
    client = Client()
    client.force_login(User.objects.create(username="boss", is_staff=True, is_superuser=True))
    return client


@pytest.fixture
def visitor(
    strict_csp: None,
    browser: Browser,
    live_server: Any,
    monkeypatch: pytest.MonkeyPatch,
    superuser_client: Client,
) -> Iterator[PageChecker]:
    """Give a superuser in the browser, on a site with a strict policy of content."""
    monkeypatch.setattr(
        ReadOnlyAdmin, "list_per_page", 5
    )  # the other rows look the same, and axe-core reads each
    with browser.new_context() as context:
        session = superuser_client.cookies[settings.SESSION_COOKIE_NAME].value
        context.add_cookies(
            [{"name": settings.SESSION_COOKIE_NAME, "value": session, "url": live_server.url}]
        )
        yield PageChecker(context.new_page(), live_server.url)
