"""The examples of the email guide work."""

import re

import django
import pytest
from django.core import mail
from django.test import override_settings

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs

from .blocks import ROOT

IN_MEMORY = "django.core.mail.backends.locmem.EmailBackend"

needs_mailers = pytest.mark.skipif(django.VERSION < (6, 1), reason="needs MAILERS")


def load_example(name: str):
    """Run the block that assigns `name`, which the page skips on older versions of Django, and return the value."""
    blocks = re.findall(r"(?s)```python\n(.*?)```", (ROOT / "docs/topics/email.md").read_text())
    [source] = [block for block in blocks if f"\n{name} = " in block]
    names: dict = {}
    exec(source, names)
    return names[name]


def assert_message_is_delivered_by_job() -> None:
    mail.send_mail("Hello", "Text", None, ["ada@example.com"])
    assert mail.outbox == []
    run_jobs()
    assert mail.outbox[0].subject == "Hello"


@pytest.mark.skipif(django.VERSION >= (6, 1), reason="the test project uses MAILERS")
def test_email_examples_enqueue_and_deliver(open_page, settings) -> None:
    with open_page("docs/topics/email.md") as page:
        page.run()
        assert Job.objects.get().queue == "default"
        Job.objects.all().delete()
        options = {"EMAIL_DELIVERY_BACKEND": IN_MEMORY, "EMAIL_QUEUE": "emails"}
        with override_settings(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": options}}):
            assert_message_is_delivered_by_job()
        assert Job.objects.get().queue == "emails"


@pytest.mark.compat
@needs_mailers
def test_mailers_example_enqueues(db: None) -> None:
    with override_settings(MAILERS=load_example("MAILERS")):
        mail.send_mail("Hi", "", None, ["ada@example.com"])
    assert Job.objects.get().payload["kwargs"]["using"] == "smtp"


@pytest.mark.compat
@needs_mailers
def test_decorator_example_delivers_to_outbox_through_queue(db: None) -> None:
    with load_example("queued_email"):
        assert_message_is_delivered_by_job()
