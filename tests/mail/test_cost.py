"""What an email costs in a real worker, and what its records must not change."""

import pytest
from django.core.mail import EmailMessage

from django_pgqueue.models import Effect, Job
from testproject.lab.proxy import Proxy
from testproject.lab.target import Target
from testproject.lab.wire import RequestParser
from tests.mail.backends import SMTP
from tests.mail.smtp_server import MailServer
from tests.mail.test_workers import start_worker
from tests.support.harness import ProcessHarness

pytestmark = pytest.mark.slow
EMAILS = 5


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_email_takes_at_most_five_statements_in_its_slot(
    harness: ProcessHarness, server: MailServer, monkeypatch: pytest.MonkeyPatch, pool: str
) -> None:
    """The loop's claims are not counted, because their number depends on the machine's speed."""
    statements: list[bytes] = []
    feed = RequestParser.feed

    def record(parser: RequestParser, chunk: bytes) -> list[tuple[bytes, bytes]]:
        messages = list(feed(parser, chunk))
        if not parser.application.endswith(("loop", "heartbeat", "maintenance")):
            statements.extend(each for _, sql in messages if sql for each in sql.split(b";"))
        return messages

    monkeypatch.setattr(RequestParser, "feed", record)
    for _ in range(EMAILS):
        EmailMessage("Hi", to=["ada@example.com"]).send()
    server.start()
    env = {
        "DJANGO_SETTINGS_MODULE": "tests.mail.settings",
        "MAIL_PORT": str(server.port),
        "MAIL_BACKEND": SMTP,
    }
    with Proxy(Target.from_url(harness.url)) as proxy:
        env["PGQUEUE_DATABASE_URL"] = proxy.target.url
        settings = {"database": {"CONN_MAX_AGE": 0}}
        flags = ("--pool", pool, "--concurrency", "1", "--lease", "600")
        worker = harness.worker(*flags, env=env, settings=settings)
        harness.wait_all_done(EMAILS)
        worker.kill()
    first = next(index for index, sql in enumerate(statements) if b"INSERT INTO django_pgqueue_effect" in sql)
    # A connection that has been idle for a second is pinged. A prepared statement has a preamble in the same message.
    ignored = (
        b"SELECT 1",
        b"SET TRANSACTION ISOLATION",
        b" SET LOCAL enable_seqscan",
        b" LOCK django_pgqueue_job",
    )
    counted = [sql for sql in statements[first:] if not sql.startswith(ignored)]
    # Three are usual. A record takes more if the heartbeat has just locked the row.
    assert len(counted) <= 5 * EMAILS, counted[-12:]
    assert Effect.objects.count() == 2 * EMAILS


def test_records_of_a_refused_message_restore_no_attempts(
    harness: ProcessHarness, server: MailServer
) -> None:
    EmailMessage("Hi", to=["ada@example.com"]).send()
    Job.objects.update(attempts=1, max_attempts=2)
    server.data_replies = ["451 4.3.0 Try again later"]
    server.start()
    start_worker(harness, server)
    harness.wait(lambda: harness.count("django_pgqueue_failure"), "the last attempt fails")
    assert Job.objects.values_list("state", "max_attempts").get() == ("failed", 2)
    assert Effect.objects.exists()
