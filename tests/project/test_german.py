"""German is complete: every text that the package marks, in its catalogue and on its pages."""

from __future__ import annotations

import re

import polib
from django.contrib.auth.models import User
from django.test import Client
from django.utils import timezone, translation

from django_pgqueue.models import Job
from tests.admin.helpers import get_page_text
from tests.support.languages import PACKAGE, marked

CATALOGUE = PACKAGE / "locale/de/LC_MESSAGES/django.po"
JOBS = "/admin/django_pgqueue/job/"
# Where values stand.
PLACE = re.compile(r"%\(\w+\)[a-z]|\{\w*\}")


def test_all_that_is_marked_is_translated() -> None:
    """It fails after a change of any text: CONTRIBUTING.md has the commands that bring the catalogue up to date."""
    messages = {
        (item.msgctxt, item.msgid, item.msgid_plural or None): item for item in polib.pofile(CATALOGUE)
    }
    assert {message: file for message, file in marked().items() if message not in messages} == {}
    assert messages.keys() - marked().keys() == set()
    assert [item.msgid for item in messages.values() if item.fuzzy or not item.translated()] == []


def test_each_translation_has_all_values_of_its_text() -> None:
    for item in polib.pofile(CATALOGUE):
        for number, said in (item.msgstr_plural or {0: item.msgstr}).items():
            meant = item.msgid_plural if number else item.msgid
            assert sorted(PLACE.findall(said)) == sorted(PLACE.findall(meant)), said


def test_the_compiled_catalogue_is_the_written_one() -> None:
    written, compiled = (
        {(item.msgctxt, item.msgid): (item.msgstr, item.msgstr_plural) for item in items}
        for items in (polib.pofile(CATALOGUE), polib.mofile(CATALOGUE.with_suffix(".mo")))
    )
    assert written == compiled


def test_pages_and_replies_are_in_german_for_one_job_and_for_two(db: None) -> None:
    jobs = [Job.objects.create(task="t", state="failed", finished_at=timezone.now()).pk for _ in range(3)]
    client = Client()
    client.force_login(User.objects.create(username="boss", is_staff=True, is_superuser=True))
    with translation.override("de"):
        assert "fehlgeschlagen" in get_page_text(client.get(JOBS))
        for chosen, said in (
            (jobs[:1], "Wiederholen: 1 Job geändert: bereit."),
            (jobs[1:], "Wiederholen: 2 Jobs geändert: bereit."),
        ):
            sent = {"action": "retry_jobs", "index": "0", "_selected_action": chosen}
            assert said in get_page_text(client.post(JOBS, sent, follow=True))
