"""The addresses of the admin's pages, as its own urls have them: a new page is among them by itself."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from django.contrib import admin
from django.contrib.admin.utils import quote
from django.db.models import Model
from django.test import Client
from django.urls import URLPattern, URLResolver, reverse

APP = "django_pgqueue"
MODELS = [model for model in admin.site._registry if model._meta.app_label == APP]


def get_page_urls(model: type[Model], row: Any, client: Client) -> list[str]:
    """Return the addresses that show a page of this model's or of its row `row`."""
    # The others take forms only, answer scripts, or are open to nobody.
    return [url for url in _iter_urls(model, row) if _get_title(client.get(url))]


def find_confirmation_forms(model: type[Model], row: Any, client: Client) -> list[tuple[str, dict[str, str]]]:
    """Return where a form leads to a page of its own, and what it sends: the actions and buttons that ask first.

    The others are done at once. Of those that ask the same only one is returned.
    """
    forms_by_title = {}
    for url in _iter_urls(model, row):
        response = client.get(url)
        form_data: list[dict[str, str]] = [{}] if response.status_code == 405 else []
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
        # With two arguments it is a file of a row's; the history is Django's own page, with nothing of this app.
        if argument_count < 2 and not str(pattern.name).endswith("_history"):
            yield reverse(f"admin:{pattern.name}", args=[quote(row)] if argument_count else [])


def _get_title(response: Any) -> str:
    """Return the title of the page; nothing if the response is none."""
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
