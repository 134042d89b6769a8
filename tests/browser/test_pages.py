"""Check every admin page at desktop and phone widths, in light and dark mode, under a strict CSP."""

from typing import Any

import pytest
from django.contrib.auth.models import Permission, User
from django.db.models import Model
from django.test import Client

from django_pgqueue.models import Failure, Job, JobStats, LimitState, Schedule
from tests.support.incident import SYNC, Incident

from .checker import PageChecker
from .pages import MODELS, find_confirmation_forms, get_page_urls

pytestmark = pytest.mark.browser
INJECT_SCRIPT_JS = """() => {
    const script = document.createElement("script");
    script.textContent = "window.hasRun = true";
    document.body.append(script);
}"""
FIND_BROKEN_WORDS_JS = """content => {
    const texts = document.createTreeWalker(content, NodeFilter.SHOW_TEXT), range = new Range(), broken = [];
    while (texts.nextNode()) {
        if (!texts.currentNode.parentElement.checkVisibility()) continue;
        for (const word of texts.currentNode.data.matchAll(/\\w+/g)) {
            range.setStart(texts.currentNode, word.index);
            range.setEnd(texts.currentNode, word.index + word[0].length);
            if (new Set([...range.getClientRects()].map(box => box.top)).size > 1) broken.push(word[0]);
        }
    }
    return broken;
}"""
FIND_SEPARABLE_UNITS_JS = """content => [...content.querySelectorAll(":not(pre, svg *)")]
    .filter(element => element.checkVisibility() && getComputedStyle(element).whiteSpace !== "nowrap")
    .flatMap(element => [...element.childNodes].map(node => node.data ?? ""))
    .filter(text => /\\d (ms|s|min|h|d|MB|bytes|threads?|process(es)?)\\b/.test(text))"""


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


@pytest.mark.nightly_variants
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


def test_long_names_neither_break_mid_word_nor_widen_the_page(
    sample_incident: Incident, checker: PageChecker
) -> None:
    path = "billing.subscriptions.tasks.refresh_currency_exchange_rates"
    for model in (Job, Failure, JobStats):
        model.objects.filter(task=SYNC).update(task=path)
    Failure.objects.update(exception_class="billing.gateways.exceptions.PaymentGatewayUnavailableError")
    LimitState.objects.create(key=path, concurrency=1)
    schedule = Schedule.objects.create(name=path, task=path, rule="0 3 * * *")
    pages = [f"job/{sample_incident.one_of_the_failed}/change/", f"schedule/{schedule.pk}/change/"]
    for url in ("", "taskstats/", "schedule/", "limitstate/", "failure/", "failure/groups/", *pages):
        checker.open(f"/admin/django_pgqueue/{url}")
        for width in (390, 1440):
            checker.page.set_viewport_size({"width": width, "height": 800})
            assert checker.page.locator("#content").evaluate(FIND_BROKEN_WORDS_JS) == [], (url, width)
            assert checker.page.evaluate("document.documentElement.scrollWidth") <= width, url


def test_no_line_can_break_between_a_number_and_its_unit(
    sample_incident: Incident, checker: PageChecker, superuser_client: Client
) -> None:
    urls = [f"/admin/django_pgqueue/{page}" for page in ("", "taskstats/", f"taskstats/task/?task={SYNC}")]
    for model in MODELS:
        urls += get_page_urls(model, get_sample_pk(model, sample_incident), superuser_client)
    texts = set()
    for url in urls:
        checker.open(url)
        texts.update(checker.page.locator("body").evaluate(FIND_SEPARABLE_UNITS_JS))
    assert texts == set()


def test_failures_by_cause_fit_a_phone(sample_incident: Incident, checker: PageChecker) -> None:
    checker.page.set_viewport_size({"width": 390, "height": 800})
    checker.open("/admin/django_pgqueue/failure/groups/")
    assert checker.page.locator(".pgqueue-scroll").evaluate("table => table.scrollWidth <= table.clientWidth")


def test_dashboard_figures_have_equal_widths(sample_incident: Incident, checker: PageChecker) -> None:
    checker.open("/admin/django_pgqueue/")
    for width in (390, 1280, 1440):
        checker.page.set_viewport_size({"width": width, "height": 800})
        widths = checker.page.locator(".pgqueue-figures li").evaluate_all(
            "all => all.map(each => each.offsetWidth)"
        )
        assert max(widths) - min(widths) <= 1


def test_tabs_menus_and_buttons_are_not_underlined(sample_incident: Incident, checker: PageChecker) -> None:
    links = checker.page.locator(
        ":is(.pgqueue-navigation, .pgqueue-state-tabs, .pgqueue-filter-bar details, .pgqueue-buttons,"
        " #pgqueue-dashboard) a"
    )
    for url in ("", "job/", f"job/{sample_incident.ran_twice}/change/", "taskstats/"):
        checker.open(f"/admin/django_pgqueue/{url}")
        styles = links.evaluate_all("links => links.map(link => getComputedStyle(link).textDecorationLine)")
        assert set(styles) == {"none"}, url


@pytest.mark.parametrize("has_other_apps", [True, False])
def test_navigation_bar_stays_in_one_place(checker: PageChecker, has_other_apps: bool) -> None:
    User.objects.update(is_superuser=has_other_apps)
    User.objects.get().user_permissions.add(Permission.objects.get(codename="view_job"))
    boxes = []
    for url in ("", "job/", "taskstats/"):
        checker.open(f"/admin/django_pgqueue/{url}")
        assert checker.page.locator("#nav-sidebar").is_visible() is has_other_apps
        boxes.append(checker.page.locator(".pgqueue-navigation").bounding_box())
    assert boxes == [boxes[0]] * 3


def test_long_traceback_lines_scroll_without_widening_the_page(
    sample_incident: Incident, checker: PageChecker
) -> None:
    failures = Failure.objects.filter(job_id=sample_incident.one_of_the_failed)
    failures.update(traceback="long_line " * 99)
    for url in (f"job/{sample_incident.one_of_the_failed}", f"failure/{failures[0].pk}"):
        checker.open(f"/admin/django_pgqueue/{url}/change/")
        text = checker.page.locator("pre:has-text('long_line')").first
        for width in (375, 1280):
            checker.page.set_viewport_size({"width": width, "height": 800})
            assert text.evaluate("pre => pre.scrollWidth > pre.clientWidth && pre.clientWidth > 250"), url
            assert text.evaluate("pre => pre.getBoundingClientRect().right") <= width, url


def test_inline_script_is_blocked_and_reported(checker: PageChecker) -> None:
    """Verify that the Content Security Policy is enforced during the page tests."""
    checker.open("/admin/django_pgqueue/")
    checker.page.evaluate(INJECT_SCRIPT_JS)
    assert checker.page.evaluate("window.hasRun") is None
    assert "Content Security Policy" in "".join(checker.problems)


def get_sample_pk(model: type[Model], night: Incident) -> Any:
    """Return the primary key of the object whose pages are checked."""
    return night.ran_twice if model is Job else model._default_manager.order_by("pk")[0].pk
