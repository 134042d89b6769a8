"""Tests that the German message catalog is complete and used by the admin."""

import re

import polib
import pytest
from django.contrib.auth.models import User
from django.test import Client
from django.utils import timezone, translation

from django_pgqueue.models import Job
from tests.admin.helpers import get_page_text
from tests.support.languages import PACKAGE, find_translatable_messages

CATALOGUE = PACKAGE / "locale/de/LC_MESSAGES/django.po"
JOBS = "/admin/django_pgqueue/job/"
PLACEHOLDER = re.compile(r"%\(\w+\)[a-z]|\{\w*\}")


@pytest.mark.release
def test_every_message_is_translated() -> None:
    """If this fails after a message changes, update the catalog as described in CONTRIBUTING.md."""
    messages = {
        (item.msgctxt, item.msgid, item.msgid_plural or None): item for item in polib.pofile(CATALOGUE)
    }
    assert {
        message: file for message, file in find_translatable_messages().items() if message not in messages
    } == {}
    assert messages.keys() - find_translatable_messages().keys() == set()
    assert [item.msgid for item in messages.values() if item.fuzzy or not item.translated()] == []


def test_translations_keep_all_placeholders() -> None:
    for item in polib.pofile(CATALOGUE):
        for number, translated in (item.msgstr_plural or {0: item.msgstr}).items():
            source = item.msgid_plural if number else item.msgid
            assert sorted(PLACEHOLDER.findall(translated)) == sorted(PLACEHOLDER.findall(source)), translated


def test_mo_file_matches_po_file() -> None:
    written, compiled = (
        {(item.msgctxt, item.msgid): (item.msgstr, item.msgstr_plural) for item in items}
        for items in (polib.pofile(CATALOGUE), polib.mofile(CATALOGUE.with_suffix(".mo")))
    )
    assert written == compiled


def test_admin_shows_german_singular_and_plural_messages(db: None) -> None:
    jobs = [Job.objects.create(task="t", state="failed", finished_at=timezone.now()).pk for _ in range(3)]
    client = Client()
    client.force_login(User.objects.create(username="boss", is_staff=True, is_superuser=True))
    with translation.override("de"):
        assert "fehlgeschlagen" in get_page_text(client.get(JOBS))
        for chosen, translated in (
            (jobs[:1], "1 Job geändert (1 bereit)."),
            (jobs[1:], "2 Jobs geändert (2 bereit)."),
        ):
            data = {"action": "retry_jobs", "index": "0", "_selected_action": chosen}
            assert translated in get_page_text(client.post(JOBS, data, follow=True))
