"""A child that is killed after a timeout or a cancellation first sends its buffered telemetry, if there is time."""

import re

import pytest

from .project import Project, insert_jobs

pytestmark = pytest.mark.slow

TASKS = """
    import asyncio, ctypes, logging, os, threading, time

    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

    from django_pgqueue import PgQueueInstrumentor, operations

    exporter = ConsoleSpanExporter(formatter=lambda span: f"Exported {dict(span.attributes)}\\n")
    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=600_000))
    trace.set_tracer_provider(provider)
    PgQueueInstrumentor().instrument()

    @task(timeout=timedelta(seconds=1))
    def time_out():
        logging.getLogger(__name__).warning("Halfway there.")
        time.sleep(60)

    @task(timeout=timedelta(seconds=1))
    async def atime_out():
        await asyncio.sleep(60)

    @task(takes_context=True)
    def get_cancelled(context):
        operations.cancel(context.job_id)
        time.sleep(60)
"""


@pytest.mark.nightly_variants
@pytest.mark.parametrize("task", ["time_out", "atime_out", "get_cancelled"])
def test_spans_of_a_stopped_job_and_of_earlier_jobs_are_exported(project: Project, task: str) -> None:
    project.append("mysite/tasks.py", TASKS)
    insert_jobs(project, "succeed", task)
    output = project.manage("runworker", "--batch", "-c1")

    spans = re.findall(r"Exported .*mysite\.tasks\.(\w+)", output)
    assert spans == ["succeed", task]


def test_flush_that_hangs_costs_neither_the_stored_error_nor_another_flush(project: Project) -> None:
    project.append("mysite/tasks.py", TASKS)
    project.append("mysite/tasks.py", "import sentry_sdk\nsentry_sdk.flush = threading.Event().wait\n")
    project.append("mysite/settings.py", "TASKS['default'].setdefault('OPTIONS', {})['STORE_LOGS'] = True\n")
    insert_jobs(project, "time_out")

    assert "Exported" in project.manage("runworker", "--batch", "-c1")
    ((traceback, log),) = project.sql("SELECT traceback, log FROM django_pgqueue_failure")
    assert "time.sleep(60)" in traceback and "Halfway there." in log


def test_flush_is_skipped_if_the_task_has_held_the_gil_for_much_of_its_grace_period(project: Project) -> None:
    project.append("mysite/tasks.py", TASKS)
    project.append(
        "mysite/tasks.py",
        """
        from django_pgqueue.worker.pools import child

        child.REPORT_SECONDS = 59  # Only the first second of the grace period is early enough.

        @task(timeout=timedelta(seconds=1), timeout_grace=timedelta(seconds=60))
        def hold_gil():
            ctypes.PyDLL(None).sleep(5)
            while True:
                time.sleep(0.05)
        """,
    )
    insert_jobs(project, "hold_gil")

    assert "Exported" not in project.manage("runworker", "--batch", "-c1")
    assert "in hold_gil" in project.sql("SELECT traceback FROM django_pgqueue_failure")[0][0]
