"""Every page in a real browser: desktop and phone, light and dark, under a strict policy of content."""

from __future__ import annotations

from typing import Any

import pytest
from django.db.models import Model
from django.test import Client

from django_pgqueue.models import Job
from tests.support.incident import Incident

from .pages import MODELS, pages_of, questions_of
from .visitor import Visitor

pytestmark = pytest.mark.browser
INLINE = """() => {
    const script = document.createElement("script");
    script.textContent = "window.hasRun = true";
    document.body.append(script);
}"""


@pytest.mark.parametrize("model", MODELS, ids=lambda model: model.__name__)
def test_pages_are_sound(
    model: type[Model], night: Incident, visitor: Visitor, client_of_boss: Client
) -> None:
    opened = pages_of(model, row_of(model, night), client_of_boss)
    assert len(opened) > 1
    for address in opened:
        visitor.open(address)
        visitor.look()
    assert not visitor.problems, "\n".join(visitor.problems)


def test_pages_that_ask_first_are_sound(night: Incident, visitor: Visitor, client_of_boss: Client) -> None:
    asked = [each for model in MODELS for each in questions_of(model, row_of(model, night), client_of_boss)]
    assert len(asked) > 2
    visitor.open("/admin/")
    for address, fields in asked:
        visitor.send(address, fields)
        visitor.look()
    assert not visitor.problems, "\n".join(visitor.problems)


@pytest.mark.parametrize("address", ["", "job/{}/change/"], ids=["overview", "failed job"])
def test_what_people_open_at_night_is_sound(address: str, night: Incident, visitor: Visitor) -> None:
    visitor.open(f"/admin/django_pgqueue/{address.format(night.one_of_the_failed)}")
    visitor.look()
    assert not visitor.problems, "\n".join(visitor.problems)


def test_what_is_inline_is_refused_and_noted(visitor: Visitor) -> None:
    """The tests above would pass too if no policy held."""
    visitor.open("/admin/django_pgqueue/")
    visitor.page.evaluate(INLINE)
    assert visitor.page.evaluate("window.hasRun") is None
    assert "Content Security Policy" in "".join(visitor.problems)


def row_of(model: type[Model], night: Incident) -> Any:
    """Return the key of the row whose pages are looked at."""
    return night.ran_twice if model is Job else model._default_manager.order_by("pk")[0].pk
