"""The examples of the email how-to work."""

import re
import unittest

import django
import pytest
from django.core import mail
from django.test import override_settings

from django_pgqueue.models import Job

from .blocks import ROOT


@pytest.mark.skipif(django.VERSION >= (6, 1), reason="the test project uses MAILERS")
def test_email_examples_enqueue_and_deliver(open_page) -> None:
    with open_page("docs/howto/email.md") as page:
        examples = page.run(through="transaction.atomic()")
        assert Job.objects.get().queue == "emails"
        Job.objects.all().delete()
        page.run()
        result = unittest.TestResult()
        test = examples.QueuedEmailTests("test_worker_sends_the_message")
        with override_settings(**test._overridden_settings):
            test.run(result)
        assert result.wasSuccessful(), result.errors + result.failures


@pytest.mark.compat
@pytest.mark.skipif(django.VERSION < (6, 1), reason="needs MAILERS")
def test_mailers_example_enqueues(db: None) -> None:
    [source] = re.findall(r"(?ms)^MAILERS = .*?^}$", (ROOT / "docs/howto/email.md").read_text())
    names: dict = {}
    exec(source, names)
    with override_settings(MAILERS=names["MAILERS"]):
        mail.send_mail("Hi", "", None, ["ada@example.com"])
    assert Job.objects.get().payload["kwargs"]["using"] == "smtp"
