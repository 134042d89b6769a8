"""The records of an email's recipients are not progress that restores attempts."""

import pytest
from django.core import mail

from django_pgqueue.models import Effect, Job
from tests.mail.attempts import run_attempts
from tests.mail.smtp_server import MailServer

pytestmark = pytest.mark.django_db


def test_new_refusals_restore_no_attempts(server: MailServer) -> None:
    server.start()
    mail.send_mail("Hi", "Text", None, ["ada@example.com", "bob@example.com", "eve@example.com"])
    Job.objects.update(max_attempts=2)
    server.recipient_replies = dict.fromkeys(["bob@example.com", "eve@example.com"], "451 Greylisted")
    assert run_attempts(1) == "scheduled"
    del server.recipient_replies["bob@example.com"]
    assert run_attempts() == "failed"
    assert Effect.objects.filter(generation=2).exists()
    assert Job.objects.get().attempts == 2
