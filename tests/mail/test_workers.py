"""Real workers deliver email to a real SMTP server, and operators cannot read the messages."""

import re
from io import StringIO
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.core.mail import EmailMessage
from django.core.management import call_command
from django.test import Client

from django_pgqueue.models import Failure, Job
from django_pgqueue.testing import run_jobs
from tests.admin.helpers import get_page_html
from tests.admin.paths import JOBS
from tests.admin.search import search_jobs
from tests.mail.backends import SMTP
from tests.mail.smtp_server import MailServer
from tests.support.harness import ProcessHarness
from tests.support.logs import get_log_without_email_errors

pytestmark = pytest.mark.urls("tests.mail.urls")
SIZE = 25 * 1024**2


def start_worker(
    harness: ProcessHarness, server: MailServer, *flags: str, backend: str = SMTP, **settings: Any
) -> Any:
    env = {
        "DJANGO_SETTINGS_MODULE": "tests.mail.settings",
        "MAIL_PORT": str(server.port),
        "MAIL_BACKEND": backend,
    }
    return harness.worker(*flags, env=env, settings=settings)


def request_password_reset() -> int:
    User.objects.create_superuser("grace", "grace@example.com", "old password")
    assert Client().post("/accounts/password_reset/", {"email": "grace@example.com"}).status_code == 302
    return Job.objects.get().pk


def find_reset_link(text: str) -> str:
    [link] = re.findall(r"/accounts/reset/[\w-]+/[\w-]+/", text)
    return link


@pytest.mark.slow
@pytest.mark.compat
def test_password_reset_survives_an_outage_and_a_temporary_error(
    harness: ProcessHarness, server: MailServer
) -> None:
    job_id = request_password_reset()
    start_worker(harness, server)

    def skip_backoff() -> None:
        harness.sql("UPDATE django_pgqueue_job SET run_after = now() WHERE state = 'scheduled'")

    harness.wait_state(job_id, "scheduled")
    assert "ConnectionRefusedError" in Failure.objects.earliest("id").message
    server.data_replies = ["451 4.3.0 Try again later"]
    server.start()
    skip_backoff()
    harness.wait(lambda: Failure.objects.filter(message__contains="451").exists(), "the second attempt fails")
    skip_backoff()
    harness.wait_state(job_id, "done")

    refused, accepted = server.messages
    assert (refused["Message-ID"], refused["Date"]) == (accepted["Message-ID"], accepted["Date"])
    link = find_reset_link(accepted.get_content())
    assert Client().get(link, follow=True).context["validlink"]
    assert link not in harness.logs()


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_killed_workers_send_at_most_two_copies(
    harness: ProcessHarness, server: MailServer, pool: str
) -> None:
    EmailMessage("Hi", to=["ada@example.com"]).send()
    server.before_confirming = "stall"
    server.start()
    for count in (1, 2):
        worker = start_worker(harness, server, "--pool", pool)
        harness.wait(lambda count=count: len(server.envelopes) == count, "the server has the message", 60)
        worker.kill()
    start_worker(harness, server, "--pool", pool)
    harness.wait(lambda: harness.states() == {"failed": 1}, "the job fails", 60)
    assert server.copies == {"ada@example.com": 2}
    assert "may have arrived" in Failure.objects.latest("id").message


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("flags", ["--preload", "--no-preload", "--pool threads"])
def test_slots_keep_their_connections_and_quit_at_shutdown(
    harness: ProcessHarness, server: MailServer, flags: str
) -> None:
    for number in range(20):
        EmailMessage(f"{number}@example.com", to=[f"{number}@example.com"]).send()
    EmailMessage("Last", to=["last@example.com"]).send()
    server.start()
    # The locked job stays next in line. Otherwise, the last jobs would rightly close their connections.
    with harness.connect() as session, session.transaction():
        session.execute("SELECT FROM django_pgqueue_job ORDER BY id DESC LIMIT 1 FOR UPDATE")
        worker = start_worker(harness, server, "--concurrency", "2", *flags.split())
        harness.wait(lambda: harness.states() == {"done": 20, "ready": 1}, "the other jobs are done")
        worker.stop()
        assert worker.wait(30) == 0
    assert [[each["Subject"]] for each in server.messages] == [each.rcpt_tos for each in server.envelopes]
    assert list(server.copies.values()) == [1] * 20
    assert server.quit_count == server.connection_count <= 2


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("pool", "backend"),
    [("processes", SMTP), ("threads", SMTP), ("processes", "tests.mail.backends.ClosingBackend")],
)
def test_shutdown_during_a_slow_quit_sends_no_second_copy(
    harness: ProcessHarness, server: MailServer, pool: str, backend: str
) -> None:
    EmailMessage("Hi", to=["ada@example.com"]).send()
    server.stalls_at_quit = True
    server.start()
    worker = start_worker(harness, server, "--pool", pool, "--shutdown-timeout", "0.2", backend=backend)
    harness.wait(lambda: server.quit_count == 1, "the job waits for the reply to QUIT")
    worker.stop()
    worker.wait(30)
    server.stalls_at_quit = False
    start_worker(harness, server, "--pool", pool, backend=backend)
    harness.wait_all_done(1)
    assert server.copies == {"ada@example.com": 1}


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("backend", [SMTP, "tests.mail.backends.OpaqueBackend"])
@pytest.mark.parametrize("generation", [0, 1], ids=["first claim", "later claim"])
def test_emails_hold_no_pooled_connection_while_they_wait(
    harness: ProcessHarness, server: MailServer, backend: str, generation: int
) -> None:
    for number in range(3):
        EmailMessage("Hi", to=[f"{number}@example.com"]).send()
    Job.objects.update(generation=generation)
    server.before_confirming = "stall"
    server.start()
    worker = start_worker(
        harness,
        server,
        *("--pool", "threads", "--concurrency", "4"),
        backend=backend,
        database={"CONN_MAX_AGE": 0},
        options={"pool": {"min_size": 2, "max_size": 2}},
    )
    harness.wait(lambda: len(server.envelopes) == 3, "more emails wait than the pool has connections", 15)
    server.before_confirming = None
    EmailMessage("Hi", to=["ada@example.com"]).send()
    harness.wait(lambda: harness.states() == {"running": 3, "done": 1}, "another job is done")
    assert not Failure.objects.exists()
    worker.kill()


@pytest.mark.slow
def test_no_page_search_or_command_reveals_a_reset_link(
    db: None, server: MailServer, make_staff_client: Any, superuser_client: Client, caplog: Any
) -> None:
    caplog.set_level("DEBUG", "django_pgqueue")
    job_id = request_password_reset()
    link = find_reset_link(str(Job.objects.get().payload))
    token = link.split("/")[-2]
    server.data_replies = [f"554 5.7.1 Blocked {link} for grace@example.com"]
    server.start()
    run_jobs()

    viewer = make_staff_client("view_job")
    urls = [JOBS, f"{JOBS}{job_id}/change/", f"{JOBS}{job_id}/download/payload/"]
    responses = [viewer.get(url) for url in urls]
    assert {response.status_code for response in responses} == {200}
    index = superuser_client.get("/admin/django_pgqueue/", follow=True).content.decode()
    links = set(re.findall(r'href="(/admin/django_pgqueue/[^"]*)"', index + responses[1].content.decode()))
    for url in {*urls, *links}:
        responses.append(superuser_client.get(url, follow=True))
    output = StringIO()
    for command in (
        "jobs list",
        "jobs list --json",
        f"jobs explain {job_id} -v 2",
    ):
        call_command("pgqueue", *command.split(), stdout=output)
    log = get_log_without_email_errors(caplog)
    for text in (*map(get_page_html, responses), output.getvalue(), log):
        assert not any(secret in text for secret in (token, "grace@example.com", "Password reset on"))
    assert search_jobs(viewer, token) == search_jobs(viewer, "grace@example.com") == []
    assert search_jobs(viewer, "send_email") == [job_id]


@pytest.mark.nightly
@pytest.mark.parametrize(("pool", "kind"), [("threads", "attachment"), ("processes", "text")])
def test_25_megabytes_are_delivered_after_a_retry_in_the_admin(
    harness: ProcessHarness,
    server: MailServer,
    superuser_client: Client,
    run_action: Any,
    pool: str,
    kind: str,
) -> None:
    message = EmailMessage("Large", to=["ada@example.com"])
    if kind == "text":
        message.body = ("ü" * 255 + "!\n") * (SIZE // 512)
    else:
        message.attach("large.bin", bytes(range(256)) * (SIZE // 256))
    message.send()
    job_id = Job.objects.values_list("pk", flat=True).get()
    server.recipient_replies = {"ada@example.com": "550 No"}
    server.start()
    # On a busy machine, splitting such a message into lines holds the GIL for longer than the harness's lease.
    start_worker(harness, server, "--pool", pool, "--lease", "30")
    harness.wait(lambda: harness.states() == {"failed": 1}, "the job fails", 60)

    for url in (JOBS, f"{JOBS}{job_id}/change/"):
        response = superuser_client.get(url)
        assert response.status_code == 200
        assert len(response.content) < 200_000
    server.recipient_replies = {}
    run_action(superuser_client, "retry_jobs", Job(pk=job_id))
    harness.wait(lambda: harness.states() == {"done": 1}, "the job is done", 60)
    [received] = server.messages
    if kind == "text":
        is_intact = received.get_content().replace("\r\n", "\n") == message.body
    else:
        is_intact = next(received.iter_attachments()).get_content() == message.attachments[0][1]
    assert is_intact  # A failed comparison would print both values.
