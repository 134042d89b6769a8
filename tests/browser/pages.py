"""Discover admin pages from the URL patterns, so that new pages are tested automatically."""

import re
from collections.abc import Iterator
from typing import Any

from django.contrib import admin
from django.contrib.admin.utils import quote
from django.db.models import Model
from django.test import Client
from django.urls import URLPattern, URLResolver, reverse

APP = "django_pgqueue"
MODELS = [model for model in admin.site._registry if model._meta.app_label == APP and not model._meta.proxy]


def get_page_urls(model: type[Model], row: Any, client: Client) -> list[str]:
    """Return the URLs of the HTML pages for the model and for the object with primary key `row`."""
    # Skip URLs that are POST-only, forbidden or not HTML.
    return [url for url in _iter_urls(model, row) if _get_title(client.get(url))]


def find_confirmation_forms(model: type[Model], row: Any, client: Client) -> list[tuple[str, dict[str, str]]]:
    """Return the URL and POST data of each action that shows a confirmation page, one per page title.

    As a side effect, this executes the actions that need no confirmation.
    """
    forms_by_title = {}
    for url in _iter_urls(model, row):
        response = client.get(url)
        form_data: list[dict[str, str]] = [{}] if response.status_code in (302, 405) else []
        if url.endswith(f"/{model._meta.model_name}/"):
            names = re.findall(r'<option value="([a-z]\w+)"', response.content.decode())
            form_data = [{"action": name, "index": "0", "_selected_action": str(row)} for name in names]
        for fields in form_data:
            if title := _get_title(client.post(url, fields)):
                forms_by_title[title] = (url, fields)
    return list(forms_by_title.values())


def _iter_urls(model: type[Model], row: Any) -> Iterator[str]:
    for pattern in _iter_named_patterns(admin.site._registry[model].urls):
        argument_count = len(pattern.pattern.converters)
        # Skip downloads, which take two arguments, and Django's built-in history page.
        if argument_count < 2 and not str(pattern.name).endswith("_history"):
            yield reverse(f"admin:{pattern.name}", args=[quote(row)] if argument_count else [])


def _get_title(response: Any) -> str:
    """Return the page title, or an empty string if the response is not a successful HTML page."""
    if response.status_code != 200 or not response["Content-Type"].startswith("text/html"):
        return ""
    found = re.search(r"<title>(.+?)</title>", response.content.decode(), re.DOTALL)
    return found[1] if found else ""


def _iter_named_patterns(patterns: list[URLPattern | URLResolver]) -> Iterator[URLPattern]:
    for pattern in patterns:
        if isinstance(pattern, URLResolver):
            yield from _iter_named_patterns(pattern.url_patterns)
        elif pattern.name:
            yield pattern
