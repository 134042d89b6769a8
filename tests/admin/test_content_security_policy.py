"""Tests that the admin works under a Content Security Policy that allows only resources with a nonce."""

import re
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest
from django.http import HttpRequest
from django.test import Client

import django_pgqueue
from tests.browser.pages import MODELS, find_confirmation_forms, get_page_urls
from tests.support import incident

PACKAGE = Path(django_pgqueue.__file__).parent
RESOURCE = re.compile(r"<(?:script|style|link)\b[^>]*>")


def add_nonce(request: HttpRequest) -> dict[str, str]:
    return {"csp_nonce": "n0nce"}


@pytest.fixture
def nonce_in_context(settings: Any) -> None:
    """Provide a nonce under the same name as Django's `csp` context processor."""
    templates = deepcopy(settings.TEMPLATES)
    templates[0]["OPTIONS"]["context_processors"].append(f"{__name__}.add_nonce")
    settings.TEMPLATES = templates


def test_dashboard_resources_have_the_nonce(nonce_in_context: None, superuser_client: Client) -> None:
    page = superuser_client.get("/admin/django_pgqueue/").content.decode()
    tags = [tag for tag in RESOURCE.findall(page) if "django_pgqueue/" in tag]
    assert len(tags) >= 3 and all('nonce="n0nce"' in tag for tag in tags), tags


def test_dashboard_has_no_nonce_without_a_policy(superuser_client: Client) -> None:
    assert "nonce" not in superuser_client.get("/admin/django_pgqueue/").content.decode()


def test_stylesheets_import_nothing() -> None:
    """An imported stylesheet cannot have a nonce."""
    assert [file.name for file in PACKAGE.rglob("*.css") if "@import" in file.read_text()] == []


@pytest.mark.compat
def test_every_resource_of_every_page_has_the_nonce(nonce_in_context: None, superuser_client: Client) -> None:
    incident.create_incident()
    rows = {model: model._default_manager.order_by("pk")[0].pk for model in MODELS}
    pages = [superuser_client.get("/admin/django_pgqueue/")]
    for model, row in rows.items():
        pages += map(superuser_client.get, get_page_urls(model, row, superuser_client))
    for model, row in rows.items():
        forms = find_confirmation_forms(model, row, superuser_client)
        pages += [superuser_client.post(url, fields) for url, fields in forms]
    for page in pages:
        html = page.content.decode()
        assert [tag for tag in RESOURCE.findall(html) if 'nonce="n0nce"' not in tag] == [], page.request
        assert not re.search(r"<[^>]*\s(style|on[a-z]+)=", html), page.request
