"""Values that would exhaust the memory are refused, in a process that may use only 1 GB."""

import sys

import pytest

from .project import Project, add_celery

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs RLIMIT_AS")]

TASKS = """
    import resource
    from itertools import count

    from django.core.mail import EmailMessage
    from django.tasks.exceptions import InvalidTask

    from django_pgqueue import InvalidPayload, group
    from django_pgqueue.mail import EmailBackend

    TEXT = "x" * 500_000
    VALUES = [[[0] * 30_000] * 30_000, [{"text": TEXT} for _ in range(10_000)]]

    def limit_memory():
        resource.setrlimit(resource.RLIMIT_AS, (10**9, 10**9))

    def expect(error_class, function, *args):
        try:
            function(*args)
        except error_class:
            return
        raise AssertionError("accepted")

    def send(*messages):
        return EmailBackend(using="default").send_messages(messages)

    def build_email(**options):
        return EmailMessage(to=["ada@example.com"], **options)

    @task
    def take(value):
        pass

    @task(takes_context=True, max_attempts=1)
    def produce(context, index, how):
        limit_memory()
        value = VALUES[index]
        if how == "once":
            context.once("value", lambda: value)
        elif how == "progress":
            context.progress(0.5, value)
        elif how == "complete":
            with context.complete(value):
                pass
        else:
            return value
"""


@pytest.fixture
def project(project: Project) -> Project:
    project.append("mysite/tasks.py", TASKS)
    return project


def run(project: Project, source: str) -> None:
    project.append("mysite/script.py", "from mysite.tasks import *\nlimit_memory()\n")
    project.append("mysite/script.py", source)
    project.shell("import mysite.script")


def test_arguments_with_shared_references_are_refused(project: Project) -> None:
    run(
        project,
        """
        for value in VALUES:
            expect(InvalidPayload, take.enqueue, value)
            expect(InvalidPayload, take.enqueue_many, [1, value])
            expect(InvalidPayload, take.using(unique_key="k").enqueue_many, [1, value])
            expect(InvalidPayload, take.s(1).then(take.s(value)).enqueue)
            expect((InvalidPayload, InvalidTask), lambda: take.using(headers={"a": value}).enqueue(1))
            expect(InvalidPayload, send, build_email(headers={"X-Data": value}))
        expect(InvalidPayload, take.using(unique_key="k").enqueue_many, [TEXT] * 10_000)
        expect(InvalidPayload, group([take.s(TEXT)] * 10_000).enqueue)
        expect(InvalidPayload, send, build_email(attachments=[("a.bin", bytes(500_000))] * 10_000))
        """,
    )
    assert project.sql("SELECT id FROM django_pgqueue_job") == []


def test_results_with_shared_references_fail_the_job(project: Project) -> None:
    run(
        project,
        """
        produce.enqueue_many((i, how) for i in (0, 1) for how in ("return", "complete", "once", "progress"))
        """,
    )
    project.manage("runworker", "--batch", "--concurrency", "1")
    failures = project.sql("SELECT exception_class FROM django_pgqueue_failure")
    assert failures == [("django_pgqueue.exceptions.InvalidPayload",)] * 8


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    "call",
    [
        "group, map(take.s, count())",
        "take.using(unique_key='{value}').enqueue_many, count()",
        "EmailBackend(using='default').send_messages, (EmailMessage() for _ in count())",
    ],
)
def test_endless_generator_is_refused(project: Project, call: str) -> None:
    run(project, f"expect(InvalidTask, {call})")
    assert project.sql("SELECT id FROM django_pgqueue_job") == []


def test_pickled_celery_message_with_shared_references_is_sent(project: Project) -> None:
    add_celery(project)
    run(
        project,
        """
        from mysite import celery_app

        value = 0
        for _ in range(5):
            value = [value] * 100
        celery_app.send_task("mysite.other", [value], serializer="pickle")
        """,
    )
    assert project.sql("SELECT length(payload::text) < 100000 FROM django_pgqueue_job") == [(True,)]
