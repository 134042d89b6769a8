"""The examples of the email guide work."""

import re

import pytest
from django.core import mail
from django.test import override_settings

from django_pgqueue.models import Job
from django_pgqueue.testing import run_jobs

from .blocks import ROOT

IN_MEMORY = "django.core.mail.backends.locmem.EmailBackend"


def load_example(name: str):
    """Run the block that assigns `name`, and return the value."""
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


def test_email_examples_enqueue(open_page) -> None:
    with open_page("docs/topics/email.md") as page:
        page.run()
        mail.send_mail("Your order", "Thank you!", None, ["ada@example.com"])
        assert Job.objects.get().queue == "default"


@pytest.mark.compat
def test_email_backend_example_enqueues_and_delivers(db: None, settings, without_mailers: None) -> None:
    options = {"EMAIL_DELIVERY_BACKEND": IN_MEMORY, "EMAIL_QUEUE": "emails"}
    tasks = {"default": {**settings.TASKS["default"], "QUEUES": [], "OPTIONS": options}}
    with override_settings(EMAIL_BACKEND=load_example("EMAIL_BACKEND"), TASKS=tasks):
        assert_message_is_delivered_by_job()
    assert Job.objects.get().queue == "emails"


@pytest.mark.compat
def test_mailers_example_enqueues(db: None) -> None:
    with override_settings(MAILERS=load_example("MAILERS")):
        mail.send_mail("Hi", "", None, ["ada@example.com"])
    assert Job.objects.get().payload["kwargs"]["using"] == "smtp"


@pytest.mark.compat
def test_decorator_example_delivers_to_outbox_through_queue(db: None) -> None:
    with load_example("queued_email"):
        assert_message_is_delivered_by_job()
