"""Without `-Q`, a worker leaves routed tasks for the machines that serve their queues."""

import re
from collections.abc import Callable

import pytest

from .harness import Site

pytestmark = [pytest.mark.slow, pytest.mark.compat]

NewSite = Callable[..., Site]

GPU_ROUTE = "CELERY_TASK_ROUTES = {'mysite.tasks.routed': {'queue': 'gpu'}}\n"
ROUTES = """
    from kombu import Queue

    CELERY_IMPORTS = ["mysite.routing"]
    CELERY_TASK_QUEUES = [Queue("celery"), Queue("declared", alias="nickname")]
    CELERY_TASK_ROUTES = [
        {"mysite.tasks.routed": {"queue": "gpu"}, "remote.*": "remote", "object": {"queue": Queue("object")}},
        [(name, {"queue": name}) for name in ("declared", "nickname", "default", "shared", "mail")],
        "mysite.routing.route_by_name",
        "mysite.routing.route_by_argument",
    ]
    CELERY_TASK_ANNOTATIONS = {"mysite.tasks.fail": {"queue": "annotated"}}
    CELERY_BEAT_SCHEDULE = {"each": {"task": "transcode", "schedule": 60, "options": {"queue": "nightly"}}}
    TASKS["default"]["OPTIONS"]["EMAIL_QUEUE"] = "mail"
"""


def test_plain_worker_skips_the_queues_that_celerys_worker_skips(new_site: NewSite) -> None:
    site = new_site(ROUTES)
    theirs = site.start(
        "celery", "-A", "mysite", "worker", "-Psolo", settings="CELERY_BROKER_TRANSPORT = 'memory'"
    )
    worker = site.start_worker("-c1")
    skipped = ["annotated", "functional", "gpu", "nightly", "object", "remote", "video"]

    site.wait_until(lambda: ".> declared" in theirs.output, "Celery has printed its queues")
    assert re.findall(r"\.> (\w+) +exchange", theirs.output) == ["celery", "declared"]
    worker.wait_for_output(f"* except {', '.join(skipped)}\n")
    assert f"-Q {','.join(skipped)}," in worker.output

    site.run("routed.apply_async(task_id='gpu').id")
    for queue in ("celery", "declared", "default", "shared", "mail"):
        assert site.call("add.apply_async((1, 2), queue=queue)", queue=queue) == ("SUCCESS", 3)
    assert [job.state for job in site.jobs("gpu")] == ["ready"]
    health = site.start("django", "pgqueue", "health")
    assert health.wait() != 0 and "Queue gpu: unserved" in health.output, health.output


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("flags", "settings", "state"),
    [
        ([], "", "ready"),
        (["-Q*"], "", "done"),
        (["-Qgpu"], "", "done"),
        (["--exclude-queues=other"], "", "done"),
        ([], "TASKS['default']['QUEUES'] = ['default', 'gpu']", "done"),
    ],
)
def test_options_and_settings_can_select_a_routed_queue(
    new_site: NewSite, flags: list[str], settings: str, state: str
) -> None:
    site = new_site(GPU_ROUTE + settings)
    site.run("routed.apply_async(task_id='gpu').id")

    site.manage("runworker", "--batch", "--pool=threads", *flags)

    assert [job.state for job in site.jobs("gpu")] == [state]


def test_routes_from_a_startup_signal_apply_to_what_the_worker_sends(new_site: NewSite) -> None:
    site = new_site("""
        from celery.signals import celeryd_init

        @celeryd_init.connect
        def set_routes(conf, **kwargs):
            conf.task_routes = {"mysite.tasks.routed": {"queue": "late"}}
    """)
    site.run("add.apply_async((1, 2), link=routed.si()).id")

    site.manage("runworker", "--batch", "--pool=threads")

    assert site.sql("SELECT queue FROM django_pgqueue_job ORDER BY id") == [("celery",), ("late",)]
