"""A worker that a project's test starts sends no real email, and other workers lose none."""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.mail.backends import LOCMEM, QUEUED, SMTP
from tests.mail.smtp_server import MailServer

from .project import Project, insert_jobs

pytestmark = [pytest.mark.slow, pytest.mark.compat]

TASKS = """
    from django.core.mail import send_mail


    @task(max_attempts=1)
    def greet():
        return send_mail("Hello", "Text", None, ["ada@example.com"])
"""
BACKENDS = """
from django.core.mail.backends import base, smtp

class Subclass(smtp.EmailBackend):
    pass

class Service(base.BaseEmailBackend):
    def send_messages(self, messages):
        return smtp.EmailBackend(alias="service", host="127.0.0.1", port={port}).send_messages(messages)
"""
TESTS = """
    from django.conf import settings
    from django.core import mail
    from django.core.management import call_command
    from django.test import TransactionTestCase, override_settings

    from django_pgqueue.models import Job
    from django_pgqueue.testing import run_jobs

    from .settings import QUEUED_IN_MEMORY
    from .tasks import greet


    class WorkerTests(TransactionTestCase):
        def test_no_email_is_sent(self):
            for pool in ("threads", "processes"):
                with override_settings(**QUEUED_IN_MEMORY):
                    greet.call()  # This job outlives the override.
                greet.enqueue()
                self.run_worker(pool, jobs=2)
                with override_settings(**QUEUED_IN_MEMORY):
                    greet.enqueue()
                    self.run_worker(pool, jobs=2)
            with override_settings(EMAIL_BACKEND="django_pgqueue.mail.EmailBackend"):
                jobs = 1 if hasattr(settings, "MAILERS") else 2  # With MAILERS, Django ignores the override.
                mail.outbox.clear()
                greet.enqueue()
                run_jobs(until_idle=True)
                self.assertEqual([message.subject for message in mail.outbox], ["Hello"])
                self.run_worker("threads", jobs)
                for pool in ("threads", "processes"):
                    greet.enqueue()
                    self.run_worker(pool, jobs)

        def run_worker(self, pool, jobs):
            call_command("runworker", batch=True, pool=pool, concurrency=1)
            self.assertEqual([job.state for job in Job.objects.all()], ["done"] * jobs)
            Job.objects.all().delete()
"""


@pytest.fixture(params=["MAILERS", "EMAIL_BACKEND"])
def server(request: pytest.FixtureRequest, project: Project) -> Iterator[MailServer]:
    """Make the project queue its email, and deliver it to a real server."""
    server = MailServer()
    server.start()
    project.append("mysite/tasks.py", TASKS)
    if request.param == "MAILERS":
        source = f"""
            MAILERS = {{
                "default": {{"BACKEND": "django_pgqueue.mail.EmailBackend", "OPTIONS": {{"using": "smtp"}}}},
                "smtp": {{"OPTIONS": {{"host": "127.0.0.1", "port": {server.port}}}}},
            }}
            QUEUED_IN_MEMORY = {{"MAILERS": {{**MAILERS, "smtp": {{"BACKEND": "{LOCMEM}"}}}}}}
        """
    else:
        source = f"""
            del MAILERS
            EMAIL_BACKEND, EMAIL_HOST, EMAIL_PORT = "django_pgqueue.mail.EmailBackend", "127.0.0.1", {server.port}
            options = {{**TASKS["default"]["OPTIONS"], "EMAIL_DELIVERY_BACKEND": "{LOCMEM}"}}
            QUEUED_IN_MEMORY = {{
                "EMAIL_BACKEND": EMAIL_BACKEND,
                "TASKS": {{"default": {{**TASKS["default"], "OPTIONS": options}}}},
            }}
        """
    project.append("mysite/settings.py", source)
    yield server
    server.stop()


@pytest.mark.nightly_variants
@pytest.mark.parametrize("command", ["manage.py test --noinput", "-m pytest --ds mysite.settings"])
def test_worker_in_a_test_sends_no_real_email(project: Project, server: MailServer, command: str) -> None:
    project.append("mysite/test_worker.py", TESTS)
    process = subprocess.run(
        [sys.executable, *command.split()],
        cwd=project.folder,
        env=project.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=90,
    )
    assert process.returncode == 0, process.stdout
    assert "Ran 1 test" in process.stdout or "1 passed" in process.stdout
    assert len(server.envelopes) == 0


@pytest.mark.nightly_variants
@pytest.mark.parametrize("preload", ["--no-preload", "--preload"])
@pytest.mark.parametrize(
    ("setup", "sent"),
    [
        ("django.core.mail.backends.locmem.EmailBackend(alias='other')", 1),
        ("django.test.utils.setup_test_environment()", 0),
        ("django.test.utils.setup_test_environment(); del django.core.mail.outbox", 0),
    ],
    ids=["only an outbox", "test environment", "test without an outbox"],
)
def test_children_send_email_as_their_parent_does(
    project: Project, server: MailServer, setup: str, sent: int, preload: str
) -> None:
    if preload == "--preload" and sys.platform != "linux":
        pytest.skip("--preload requires Linux")
    project.append("mysite/settings.py", 'ALLOWED_HOSTS = ["testserver"]')
    project.shell(f"""
        import django.core.mail.backends.locmem, django.test.utils
        from django.core.management import execute_from_command_line
        from mysite.tasks import greet

        {setup}
        greet.enqueue()
        execute_from_command_line("manage.py runworker --batch --pool processes -c1 {preload}".split())
    """)
    assert project.sql("SELECT state FROM django_pgqueue_job") == [("done",)] * (1 + sent)
    assert len(server.envelopes) == sent


@pytest.mark.nightly_variants
@pytest.mark.parametrize("server", ["EMAIL_BACKEND"], indirect=True)
@pytest.mark.parametrize("backend", [SMTP, "backends.Subclass", "backends.Service"])
def test_destination_of_the_project_is_never_used_in_a_test(
    project: Project, server: MailServer, backend: str
) -> None:
    (project.folder / "backends.py").write_text(BACKENDS.format(port=server.port))
    project.append(
        "mysite/settings.py", f'TASKS["default"]["OPTIONS"]["EMAIL_DELIVERY_BACKEND"] = "{backend}"'
    )
    project.shell(f"""
        from unittest import mock
        from django.conf import settings
        from django.core import mail
        from django.core.management import call_command
        from django.test.utils import override_settings, setup_test_environment
        from django_pgqueue.testing import run_jobs

        def send(expected=1, immediate=False):
            mail.outbox.clear()
            mail.send_mail("Hi", "Text", None, ["ada@example.com"])
            immediate or run_jobs()
            assert len(mail.outbox) == expected

        setup_test_environment()
        with mock.patch.object(settings, "EMAIL_BACKEND", "{QUEUED}"):
            send()
        settings.EMAIL_BACKEND = "{QUEUED}"
        send()
        with override_settings(ALLOWED_HOSTS=[], EMAIL_HOST="127.0.0.1"):
            send()
        with override_settings(ALLOWED_HOSTS=["shop.example.com"]):
            mail.send_mail("Hi", "Text", None, ["ada@example.com"])
            call_command("runworker", batch=True, pool="threads", concurrency=1)
            assert len(mail.outbox) == 2
        with override_settings(TASKS={{"default": {{"BACKEND": "django_pgqueue.testing.ImmediateBackend"}}}}):
            send(immediate=True)
        with override_settings(EMAIL_HOST="localhost"):
            send(expected={int("Service" in backend)})
    """)
    assert len(server.envelopes) == ("Service" not in backend)


@pytest.mark.parametrize("server", ["EMAIL_BACKEND"], indirect=True)
def test_outbox_outside_a_test_does_not_divert_email(project: Project, server: MailServer) -> None:
    project.append(
        "mysite/settings.py", 'TASKS["default"]["BACKEND"] = "django_pgqueue.testing.ImmediateBackend"'
    )
    project.shell("""
        from django.core import mail
        from django.core.mail.backends import locmem

        locmem.EmailBackend(alias="preview")
        mail.send_mail("Hi", "Text", None, ["ada@example.com"])
    """)
    assert len(server.envelopes) == 1


@pytest.mark.nightly_variants
@pytest.mark.parametrize("server", ["EMAIL_BACKEND"], indirect=True)
@pytest.mark.parametrize("pool", ["processes", "threads", "processes --no-preload"])
def test_worker_that_previews_a_message_and_assigns_allowed_hosts_sends_email(
    project: Project, server: MailServer, pool: str
) -> None:
    project.append(
        "mysite/tasks.py",
        """
        import django.test.utils
        from django.conf import settings
        from django.core.mail.backends import locmem

        settings.ALLOWED_HOSTS = ["shop.example.com"]
        locmem.EmailBackend(alias="preview")
        """,
    )
    insert_jobs(project, "greet")
    project.manage("runworker", "--batch", "-c1", "--pool", *pool.split())
    assert len(server.envelopes) == 1
