"""All admin text is translatable, except for stored text, exception messages and descriptions of rules."""

import re
from collections.abc import Iterator
from datetime import timedelta
from itertools import product
from typing import Any

import pytest
from django.apps import apps
from django.contrib import admin
from django.contrib.admin.utils import quote
from django.contrib.auth.models import User
from django.db import connection, models
from django.test import Client
from django.utils import timezone

from django_pgqueue import operations
from django_pgqueue.admin import JobAdmin
from django_pgqueue.constants import EventKind, FailureKind, JobWriteKind, Verdict
from django_pgqueue.models import Event, Failure, Job, LimitState, Queue, Rejection, Schedule, Worker
from django_pgqueue.tasks.schedules import parse_schedule
from testproject.shop.tasks import summarize_orders
from tests.browser.pages import APP, MODELS, get_page_urls
from tests.support import incident
from tests.support.incident import Incident
from tests.support.languages import (
    FULLWIDTH_LETTERS,
    extract_visible_text,
    fullwidth_translation,
    to_fullwidth,
)

pytestmark = pytest.mark.nightly

BASE = f"/admin/{APP}/"
HOUR = timedelta(hours=1)
# The queue parses these columns, so they must not be converted.
PARSED_COLUMNS = {"rule", "time_zone", "next_run_zone", "declared"}
# Text that is the same in every language: the time zone, queue names, commands, and words that Django does
# not translate.
UNTRANSLATED_TERMS = re.compile(
    r"\b(?:UTC|default|receipts|reports|manage\.py runworker|Search|True|False)\b|--queue-name|--concurrency"
    r"|manage\.py pgqueue jobs (?:cancel \d+ --force|retry --state failed --task)|--exception"
    r"|manage\.py pgqueue queues resume|--finished-within 1h|\d/[smhd]\b"
)


def convert_stored_text_to_fullwidth() -> None:
    """Convert stored names and text to fullwidth letters, so that they are not reported as untranslated."""
    Job.objects.filter(payload=incident.ARGUMENTS).update(
        payload={"args": [4711], "kwargs": {to_fullwidth("notify"): True}}
    )
    letters = "".join(map(chr, FULLWIDTH_LETTERS)), "".join(FULLWIDTH_LETTERS.values())
    with connection.cursor() as cursor:
        for model in apps.get_app_config(APP).get_models():
            for field in model._meta.concrete_fields:
                value = "translate({}, %s, %s)"
                if field.db_type(connection) == "text[]":
                    value = "string_to_array(translate(array_to_string({}, ','), %s, %s), ',')"
                elif not isinstance(field, models.CharField | models.TextField) or field.choices:
                    continue
                if field.name not in PARSED_COLUMNS:
                    new = value.format(field.column)
                    cursor.execute(f"UPDATE {model._meta.db_table} SET {field.column} = {new}", letters)


def create_history_records(job: Job) -> None:
    """Create an event, a failure and a rejection of every kind for a job."""
    fields: dict[str, Any] = {"job_id": job.pk, "generation": 1}
    Event.objects.bulk_create(Event(**fields, kind=kind, actor=to_fullwidth("anna")) for kind in EventKind)
    Failure.objects.bulk_create(Failure(**fields, kind=kind, task=job.task) for kind in FailureKind)
    Rejection.objects.bulk_create(
        Rejection(**fields, action=action, verdict=verdict, current_generation=current, late_by=HOUR)
        for action, verdict, current in product(JobWriteKind, Verdict, (None, 1, 2))
    )


def create_queues_limits_and_schedules() -> None:
    """Create queues, limits and schedules in each configuration that the admin can display."""
    now = timezone.now()
    operations.pause_queue("reports", until=HOUR, by=to_fullwidth("anna"))
    Queue.objects.create(name="*", paused_at=now)
    Queue.objects.create(name="default", concurrency=3)
    for number, fields in enumerate(
        [{"rate": 2.0, "burst": 5.0}, {"concurrency_override": 0}, {"concurrency": 1}]
    ):
        LimitState.objects.create(key=f"{number}", set_at=now, set_by=to_fullwidth("anna"), **fields)
    rules = [
        "every 15 minutes",
        "every day",
        "5 * * * *",
        "0 3 1 * *",
        "0 3 * * 1-5",
        "0 3 * * SUN",
        "*/7 1 * * *",
    ]
    for number, rule in enumerate([*rules, "?", "every 0 days", "99 * * * *", "0 0 30 2 *"]):
        Schedule.objects.create(name=f"{number}", task=to_fullwidth("shop.remind"), rule=rule)


def operate_on_jobs(by: str) -> None:
    """Apply each job operation once, to record its event."""
    ready, scheduled, running, done = (
        Job.objects.filter(state=state).order_by("pk") for state in ("ready", "scheduled", "running", "done")
    )
    assert operations.revoke_lease(running[0], generation=1, by=by)
    assert operations.cancel(running[0], force=True, by=by)
    assert operations.retry(done[1], by=by, include_done=True)
    assert operations.run_now(scheduled[0], by=by)
    assert operations.reschedule(ready[0], HOUR, by=by)
    assert operations.move(ready[0], queue="reports", priority=5, by=by)
    assert operations.cancel(ready[0], by=by)


@pytest.fixture
def fullwidth_incident(db: None, monkeypatch: pytest.MonkeyPatch) -> Incident:
    """Create sample data for all admin pages, with stored text in fullwidth letters."""
    # The list of limits would otherwise offer the keys that other tests declare.
    monkeypatch.setattr(
        "django_pgqueue.admin.limits.list_declared_keys", lambda: [(to_fullwidth("partner"),)]
    )
    found = incident.create_incident()
    convert_stored_text_to_fullwidth()
    operate_on_jobs(to_fullwidth("anna"))
    create_history_records(Job.objects.get(pk=found.ran_twice))
    create_queues_limits_and_schedules()
    for event in Event.objects.exclude(note=""):  # A note is shown as it was stored.
        Event.objects.filter(pk=event.pk).update(note=to_fullwidth(event.note))
    return found


def english_messages() -> list[str]:
    """Return the rule descriptions and exception messages that the pages show in English, longest first."""
    messages = ["Jobs cannot be moved to *. Specify a single queue."]
    for rule, time_zone in Schedule.objects.values_list("rule", "time_zone"):
        try:
            messages.append(parse_schedule(rule, time_zone).description)
        except ValueError as error:
            messages.append(str(error))
    return sorted(messages, key=len, reverse=True)


class TranslationCheckingClient(Client):
    """A test client that records the untranslated text of each page that it loads."""

    def __init__(self) -> None:
        super().__init__()
        self.texts_by_path: dict[str, set[str]] = {}

    def request(self, **request: Any) -> Any:
        """Make the request and record any untranslated text in the response."""
        response = super().request(**request)
        if response.status_code == 200 and response["Content-Type"].startswith("text/html"):
            texts = extract_visible_text(response.content.decode())
            for english in english_messages():
                texts = [text.replace(english, "") for text in texts]
            self.texts_by_path[request["PATH_INFO"]] = {text for text in texts if is_untranslated(text)}
        return response

    @property
    def untranslated(self) -> dict[str, set[str]]:
        """The untranslated text found so far, by URL path."""
        return {page: texts for page, texts in self.texts_by_path.items() if texts}


def is_untranslated(text: str) -> bool:
    """Return whether the text has ASCII letters outside the terms that are never translated."""
    return bool(re.search("[A-Za-z]", UNTRANSLATED_TERMS.sub("", text)))


@pytest.fixture
def reader(db: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[TranslationCheckingClient]:
    """Yield a superuser's client with fullwidth translation active and the admin sidebar hidden."""
    monkeypatch.setattr(admin.site, "enable_nav_sidebar", False)
    client = TranslationCheckingClient()
    client.force_login(User.objects.create(username=to_fullwidth("boss"), is_staff=True, is_superuser=True))
    with fullwidth_translation():
        yield client


# Rows with the same value in this field show the same messages, so one row per value is enough.
DISTINCT_FIELD = {Job: "state", Failure: "kind", Rejection: "verdict"}


def get_sample_pks(model: type[models.Model]) -> list[Any]:
    """Return the primary keys of the rows whose detail pages are checked."""
    rows = model._default_manager.order_by("pk")
    if model in DISTINCT_FIELD:
        rows = rows.order_by(DISTINCT_FIELD[model], "pk").distinct(DISTINCT_FIELD[model])
    return list(rows.values_list("pk", flat=True))


@pytest.mark.parametrize("model", MODELS, ids=lambda model: model.__name__)
def test_model_admin_pages_are_translatable(
    model: type[models.Model], fullwidth_incident: Incident, reader: TranslationCheckingClient
) -> None:
    first, *others = get_sample_pks(model)
    get_page_urls(model, first, reader)
    for row in others:
        assert reader.get(f"{BASE}{model._meta.model_name}/{quote(row)}/change/").status_code == 200
    assert len(reader.texts_by_path) > 1
    assert reader.untranslated == {}


def test_overview_page_is_translatable(
    fullwidth_incident: Incident, reader: TranslationCheckingClient
) -> None:
    assert reader.get(BASE).status_code == 200
    assert reader.untranslated == {}


def test_untranslatable_text_is_detected(
    fullwidth_incident: Incident, reader: TranslationCheckingClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The translation tests would pass trivially if the client detected no text."""
    monkeypatch.setattr(JobAdmin, "search_help_text", "A job's id.")
    reader.get(f"{BASE}job/")
    assert reader.untranslated == {f"{BASE}job/": {"A job's id."}}


# Input for the confirmation forms of admin actions.
VALID_FORM_DATA = {"queue": "reports", "priority": "7", "post": "yes"}
INVALID_FORM_DATA = {"queue": "*", "priority": "1"}


@pytest.mark.parametrize("model", [Job, Queue, Schedule, Worker])
def test_admin_action_forms_and_messages_are_translatable(
    model: type[models.Model],
    fullwidth_incident: Incident,
    reader: TranslationCheckingClient,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Run every action on one row of each kind, to produce both success and error messages."""
    monkeypatch.setattr("django_pgqueue.operations.schedules.find_task", lambda path: summarize_orders)
    replies = set()
    rows = get_sample_pks(model)
    for action in admin.site.get_model_admin(model).actions:
        sent = {"action": action.__name__, "index": "0", "_selected_action": rows}
        for form_data in ({}, INVALID_FORM_DATA, VALID_FORM_DATA):
            response = reader.post(f"{BASE}{model._meta.model_name}/", {**sent, **form_data}, follow=True)
            replies |= {str(message) for message in response.context["messages"]}
    assert len(replies) > 1
    assert [reply for reply in replies if any(map(is_untranslated, extract_visible_text(reply)))] == []
    assert reader.untranslated == {}
