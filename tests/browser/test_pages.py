"""Check every admin page at desktop and phone widths, in light and dark mode, under a strict CSP."""

from __future__ import annotations

from typing import Any

import pytest
from django.db.models import Model
from django.test import Client

from django_pgqueue.models import Job, LimitState
from tests.support.incident import Incident

from .checker import PageChecker
from .pages import MODELS, find_confirmation_forms, get_page_urls

pytestmark = pytest.mark.browser
INJECT_SCRIPT_JS = """() => {
    const script = document.createElement("script");
    script.textContent = "window.hasRun = true";
    document.body.append(script);
}"""


@pytest.mark.parametrize(
    "model",
    [model if model is Job else pytest.param(model, marks=pytest.mark.nightly) for model in MODELS],
    ids=lambda model: model.__name__,
)
def test_model_pages_pass_accessibility_and_csp_checks(
    model: type[Model], sample_incident: Incident, checker: PageChecker, superuser_client: Client
) -> None:
    opened = get_page_urls(model, get_sample_pk(model, sample_incident), superuser_client)
    assert len(opened) > 1
    for url in opened:
        checker.open(url)
        checker.check_page()
    assert not checker.problems, "\n".join(checker.problems)


@pytest.mark.nightly
def test_confirmation_pages_pass_accessibility_and_csp_checks(
    sample_incident: Incident, checker: PageChecker, superuser_client: Client
) -> None:
    forms = [
        each
        for model in MODELS
        for each in find_confirmation_forms(model, get_sample_pk(model, sample_incident), superuser_client)
    ]
    assert len(forms) > 2
    checker.open("/admin/")
    for url, fields in forms:
        checker.send(url, fields)
        checker.check_page()
    assert not checker.problems, "\n".join(checker.problems)


@pytest.mark.parametrize("url", ["", "job/{}/change/"], ids=["overview", "failed job"])
def test_overview_and_failed_job_pass_accessibility_and_csp_checks(
    url: str, sample_incident: Incident, checker: PageChecker
) -> None:
    checker.open(f"/admin/django_pgqueue/{url.format(sample_incident.one_of_the_failed)}")
    checker.check_page()
    assert not checker.problems, "\n".join(checker.problems)


@pytest.mark.parametrize(
    ("url", "selector"),
    [("job/", "#searchbar"), ("limitstate/", "tbody .field-limit_key")],
    ids=["job search", "limit key"],
)
def test_text_has_usable_width_on_phone_and_tablet(url: str, selector: str, checker: PageChecker) -> None:
    LimitState.objects.create(key="shop.tasks.import_orders:tenant-acme", concurrency=1)
    checker.open(f"/admin/django_pgqueue/{url}")
    for width in (390, 820):
        checker.page.set_viewport_size({"width": width, "height": 800})
        assert checker.page.locator(selector).evaluate("element => element.offsetWidth") >= 100


def test_inline_script_is_blocked_and_reported(checker: PageChecker) -> None:
    """Verify that the Content Security Policy is enforced during the page tests."""
    checker.open("/admin/django_pgqueue/")
    checker.page.evaluate(INJECT_SCRIPT_JS)
    assert checker.page.evaluate("window.hasRun") is None
    assert "Content Security Policy" in "".join(checker.problems)


def get_sample_pk(model: type[Model], night: Incident) -> Any:
    """Return the primary key of the object whose pages are checked."""
    return night.ran_twice if model is Job else model._default_manager.order_by("pk")[0].pk
