"""`runworker` takes the place of Celery's worker: its settings, signals, logging and shutdown."""

import re
import sys
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from testproject.lab.processes import Process
from testproject.lab.waiting import until

from .harness import Site

pytestmark = pytest.mark.slow

NewSite = Callable[..., Site]

SET_UP = [
    "celeryd_init",
    "worker_init",
    "after_setup_logger",
    "after_setup_task_logger",
    "celeryd_after_setup",
]
PARSE_FLAGS = """
    from django_pgqueue.management.commands.runworker import Command
    from django_pgqueue.management.worker_options import build_worker_settings

    with configure_celery(**conf):
        settings = build_worker_settings(vars(Command().create_parser("", "").parse_args(flags)))
    {name: getattr(settings, name) for name in names}
"""
LIMITS = {"worker_max_tasks_per_child": 7, "worker_max_memory_per_child": 500 * 1024}


@pytest.mark.parametrize(
    ("conf", "flags", "expected"),
    [
        ({}, [], {"pool": "processes", "concurrency": 2, "shutdown_timeout": None, "max_memory": None}),
        ({"worker_concurrency": "5"}, [], {"concurrency": 5}),
        ({"worker_pool": "solo"}, [], {"pool": "processes", "concurrency": 1}),
        ({"worker_pool": "threads"}, [], {"pool": "threads"}),
        (LIMITS, [], {"max_tasks_per_child": 7, "max_memory": 500}),
        (LIMITS, ["--pool=threads"], {"pool": "threads", "max_tasks_per_child": None, "max_memory": None}),
        (
            LIMITS,
            ["-c3", "--max-tasks-per-child=9", "--shutdown-timeout=4"],
            {"concurrency": 3, "max_tasks_per_child": 9, "shutdown_timeout": timedelta(seconds=4)},
        ),
    ],
)
def test_celerys_settings_are_the_defaults_of_the_flags(
    site: Site, conf: dict[str, Any], flags: list[str], expected: dict[str, Any]
) -> None:
    assert site.run(PARSE_FLAGS, conf=conf, flags=flags, names=list(expected)) == expected


@pytest.mark.compat
@pytest.mark.parametrize("pool", ["processes", pytest.param("threads", marks=pytest.mark.nightly)])
def test_worker_sends_celerys_signals_and_waits_for_running_jobs(
    new_site: NewSite, key: str, pool: str
) -> None:
    site = new_site("CELERY_IMPORTS = ['mysite.ignored_options']")
    worker = site.start_worker("-c1", f"--pool={pool}", "--no-preload", wait=False)
    site.run("wait.apply_async([key], task_id=key).id", key=key)
    job_pid = site.wait_for_note(key, "waiting")["pid"]

    worker.stop()
    site.wait_for_note("worker", "worker_shutting_down")
    worker.wait_for_output("waiting without a time limit")
    site.open_gate(key)

    assert worker.wait() == 0, worker.output
    assert [job.state for job in site.jobs(key)] == ["done"]
    signals = {
        pid: [note["what"] for note in site.notes("worker") if note["pid"] == pid]
        for pid in (worker.pid, job_pid)
    }
    start, stop = (
        [*SET_UP, "worker_ready"],
        ["worker_shutting_down", "worker_shutdown"],
    )
    if pool == "processes":
        assert signals == {
            worker.pid: start + stop,
            job_pid: [*SET_UP, "worker_process_init", "worker_process_shutdown"],
        }
    else:
        assert [name for name in signals[worker.pid] if "process" not in name] == start + stop
    for warning in (
        "acks_on_failure_or_timeout=False",
        "has a custom Request",
        "contains 'crad'",
        "takes a lock",
        "has throws=[<class 'LookupError'>]",
        "changed the worker's queues",
    ):
        assert worker.output.count(warning) == 1, worker.output


@pytest.mark.compat
@pytest.mark.skipif(sys.platform != "linux", reason="--preload requires Linux")
def test_startup_signals_reach_the_same_processes_as_in_celerys_worker(new_site: NewSite) -> None:
    settings = """
        import logging

        from celery import signals

        from mysite.notes import note

        @signals.celeryd_after_setup.connect
        def add_handler(**kwargs):
            handler = logging.Handler()
            handler.emit = lambda record: note("log", "handled")
            logging.getLogger("mysite.startup").addHandler(handler)

        @signals.worker_process_init.connect
        def log_start(**kwargs):
            logging.getLogger("mysite.startup").error("Started")
    """

    def get_signals_by_process(site: Site, worker: Process) -> list[list[str]]:
        child_pid = site.wait_for_note("log", "handled")["pid"]
        site.wait_for_note("worker", "worker_process_init")
        site.wait_for_note("worker", "worker_ready")
        notes = site.notes("worker")
        return [[note["what"] for note in notes if note["pid"] == pid] for pid in (worker.pid, child_pid)]

    ours, theirs = new_site(settings), new_site(settings)
    celery_worker = theirs.start(
        "celery", "-A", "mysite", "worker", "-c1", settings="CELERY_BROKER_TRANSPORT = 'memory'"
    )
    assert (
        get_signals_by_process(ours, ours.start_worker("-c1"))
        == get_signals_by_process(theirs, celery_worker)
        == [[*SET_UP, "worker_ready"], ["worker_process_init"]]
    )


@pytest.mark.nightly_variants
def test_task_output_and_failures_are_logged_once(each_site: Site, key: str) -> None:
    each_site.call("log.delay(key)", key=key)
    each_site.call("traced.apply_async(['fail'], task_id=key)")
    each_site.wait_for_note(key, "task_postrun")

    output = each_site.workers[0].output
    texts = (f"task logger {key}", f"printed {key}", f"[{key}] raised unexpected", f"debug {key}")
    assert [output.count(text) for text in texts] == [1, 1, 1, 0]
    assert re.search(rf"mysite.tasks.log\[[-0-9a-f]+\]: task logger {key}", output)


@pytest.mark.compat
@pytest.mark.nightly_variants
@pytest.mark.parametrize("flag", ["--preload", "--no-preload", "--pool=threads"])
def test_loggers_without_a_handler_print_as_on_celerys_worker(new_site: NewSite, flag: str) -> None:
    settings = """
        import logging

        from celery import signals
        from celery.utils.log import get_logger

        @signals.task_prerun.connect
        def log_probes(**kwargs):
            logging.getLogger("library").addHandler(logging.NullHandler())
            for each in (get_logger("shop.orders"), get_logger("celery.shop"), logging.getLogger("library.http")):
                each.info("probe hidden")
                each.error("probe %s", each.name)
            logging.getLogger("plain").warning("no handler at all")
    """
    ours, theirs = new_site(settings), new_site(settings)
    send_at_startup = """
        CELERY_BROKER_TRANSPORT = "memory"
        send = lambda sender, **kwargs: sender.app.send_task("mysite.tasks.add", [1, 2], task_id="a")
        signals.worker_ready.connect(send)
    """
    workers = [
        ours.start_worker("-c1", flag, wait=False),
        theirs.start("celery", "-A", "mysite", "worker", "-c1", settings=send_at_startup),
    ]
    ours.call("add.delay(1, 2)")

    for worker in workers:
        worker.wait_for_output("no handler at all")
        lines = [line for line in worker.output.splitlines() if "probe" in line]
        assert [re.sub(r"^\[[-\d :,]+: (\w+)/[^]]+\]", r"\1", line) for line in lines] == [
            f"ERROR probe {name}" for name in ("shop.orders", "celery.shop", "library.http")
        ]
        assert worker.output.count("no handler at all") == 1
    assert re.search(r"WARNING Job \d+ .*: no handler at all", workers[0].output)


def test_connection_is_kept_between_tasks(site: Site) -> None:
    sessions = {tuple(site.call("get_process.delay()")[1]) for _ in range(5)}
    assert len(sessions) == len({pid for pid, _ in sessions})


@pytest.mark.compat
def test_project_with_its_own_logging_and_results_in_another_database(new_site: NewSite, key: str) -> None:
    """These share one worker, because it takes seconds to start."""
    site = new_site(
        """
        class ResultRouter:
            def db_for_write(self, model, **hints):
                return "other" if model._meta.app_label == "django_celery_results" else None

            db_for_read = db_for_write

        DATABASE_ROUTERS = [ResultRouter()]

        from celery.signals import setup_logging

        setup_logging.connect(lambda **kwargs: print("setup_logging was sent"), weak=False)
        LOGGING = {
            "version": 1,
            "disable_existing_loggers": False,
            "formatters": {"own": {"format": "own handler: %(name)s %(levelname)s %(message)s"}},
            "handlers": {"own": {"class": "logging.StreamHandler", "formatter": "own"}},
            "root": {"handlers": ["own"], "level": "INFO"},
        }
        """
    )
    worker = site.start_worker("-c1", wait=False)

    # The chord's body is inserted on a second connection. Both of these publish its Celery ID twice.
    nested = "chord([add.s(1, 2), add.s(3, 4)])(replace_with_chord.s())"
    assert site.call(nested) == ("SUCCESS", 20)
    body_id = site.run("frozen = chord([add.s(1, 2), add.s(3, 4)], total.s()); frozen.freeze().id")
    for count in (1, 2):
        site.run("frozen.delay().id")
        site.wait_until(lambda n=count: len(site.jobs(body_id)) == n, "the chord's body is enqueued")
        site.wait_for_jobs(body_id)
    assert site.call("write_transactional.delay(key)", key=key) == ("SUCCESS", None)
    assert site.call("fail.delay()")[0] == "FAILURE"
    site.call("log.delay(key)")

    assert "setup_logging was sent" in worker.output and "after_setup_logger" not in site.events("worker")
    lines = worker.output.splitlines()
    assert [line for line in lines if f"task logger {key}" in line] == [
        f"own handler: mysite.tasks WARNING task logger {key}"
    ]
    # With ADMINS, Django would email an error record of its own loggers.
    assert [line.split()[2] for line in lines if line.startswith("own") and " ERROR " in line] == [
        "celery.app.trace"
    ]


@pytest.mark.nightly
def test_time_limits_in_the_settings_apply_to_every_task(new_site: NewSite, key: str) -> None:
    site = new_site("CELERY_TASK_SOFT_TIME_LIMIT, CELERY_TASK_TIME_LIMIT = 1, 2.5")
    site.start_worker("-c1", wait=False)

    assert site.call("unlimited.delay(key, 'continue')", key=key) == ("FAILURE", "TimeLimitExceeded(2.5)")
    assert "soft limit" in site.events(key)


@pytest.mark.nightly
def test_child_is_replaced_after_worker_max_tasks_per_child(new_site: NewSite) -> None:
    site = new_site("CELERY_WORKER_MAX_TASKS_PER_CHILD = 1")
    site.start_worker("-c1", wait=False)

    first, second = (site.call("get_process.delay()")[1][0] for _ in range(2))

    assert first != second


@pytest.mark.nightly
def test_project_without_a_result_backend_runs_chains_in_order_of_priority(
    new_site: NewSite, key: str
) -> None:
    site = new_site("del CELERY_RESULT_BACKEND, CELERY_BROKER_TRANSPORT; CELERY_BROKER_URL = 'pgqueue://'")
    site.run(
        """
        record.apply_async(["low"], {"key": key})
        (add.s(1, 2) | record.s(key=key)).delay()
        record.apply_async(["high"], {"key": key}, priority=5)
        record.apply_async(["revoked"], {"key": key}).revoke()
        """,
        key=key,
    )

    site.manage("runworker", "--batch", "-c1")

    assert [note["args"] for note in site.notes(key)] == [["high"], ["low"], [3]]


def test_projects_own_tests_can_run_celerys_jobs(new_site: NewSite) -> None:
    site = new_site(
        "del DATABASES['other']; DATABASES['default']['TEST'] = {'NAME': DATABASES['default']['NAME']}"
    )
    assert "Ran 12 tests" in site.manage("test", "mysite.tests", "--keepdb")


def test_task_that_survived_its_soft_limit_is_released_at_shutdown_timeout(
    new_site: NewSite, key: str
) -> None:
    site = new_site()
    worker = site.start_worker("-c1", "--shutdown-timeout=0", wait=False)
    site.run("unlimited.apply_async([key, 'continue'], task_id=key, soft_time_limit=1).id", key=key)
    site.wait_for_note(key, "soft limit")

    worker.stop()

    until(lambda: site.jobs(key)[0].state == "ready", "the job is released")
    assert "cleaned up" in site.events(key)
    assert worker.wait() == 0, worker.output
    assert [(job.state, job.attempts) for job in site.jobs(key)] == [("ready", 0)]


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_task_with_open_completion_is_released_at_shutdown_timeout(
    new_site: NewSite, key: str, pool: str
) -> None:
    site = new_site()
    worker = site.start_worker("-c1", "--shutdown-timeout=0", f"--pool={pool}", wait=False)
    site.run("write_and_skip_errors.apply_async([key], task_id=key).id", key=key)
    site.wait_for_note(key, "waiting")

    worker.stop()

    assert worker.wait() == 0, worker.output
    assert [(job.state, job.attempts) for job in site.jobs(key)] == [("ready", 0)]
    assert site.count_rows(key) == 0
    assert "skipped" not in site.events(key)
