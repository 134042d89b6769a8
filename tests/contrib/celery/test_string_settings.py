"""Celery does not convert its settings, so those that come straight from the environment are strings."""

import os
from collections.abc import Callable
from typing import Any

import celery
import pytest

from .harness import ClientError, Site
from .test_worker import PARSE_FLAGS

pytestmark = [pytest.mark.slow, pytest.mark.compat]

CELERYS_CONCURRENCY = """
    from celery import Celery

    other = Celery(set_as_current=False, broker="memory://", fixups=[])
    other.conf.update(conf)
    with mock.patch("celery.signals.worker_init.send"):
        concurrency = other.WorkController(hostname="other@localhost").concurrency
    concurrency
"""


def get_setting(site: Site, name: str, **conf: Any) -> Any:
    return site.run(PARSE_FLAGS, conf=conf, flags=[], names=[name])[name]


@pytest.mark.skipif(celery.VERSION < (5, 7), reason="Celery's worker converts strings from 5.7")
@pytest.mark.parametrize("pool", ["prefork", "threads"])
@pytest.mark.parametrize("value", ["auto", " AUTO ", "0", "", " 3 ", "many", "2.5"])
def test_concurrency_is_that_of_celerys_worker(site: Site, value: str, pool: str) -> None:
    conf = {"worker_concurrency": value, "worker_pool": pool}
    site.run("""
        cpus = {"available_cpu_count": lambda: 9, "cgroup_cpu_quota": lambda: 6.5}
        limits = mock.patch.multiple("celery.utils.sysinfo", **cpus)
        limits.start() and None
    """)
    try:
        assert get_setting(site, "concurrency", **conf) == site.run(CELERYS_CONCURRENCY, conf=conf)
    finally:
        site.run("limits.stop()")


@pytest.mark.parametrize(("value", "warnings"), [("0", 0), ("many", 1)])
def test_concurrency_falls_back_to_the_number_of_cpus(site: Site, value: str, warnings: int) -> None:
    assert get_setting(site, "concurrency", worker_concurrency=value) == os.cpu_count()
    problems = site.run("""
        from django_pgqueue.contrib.celery.checks import find_unsupported_options

        with configure_celery(**conf):
            problems = list(find_unsupported_options(app))
        problems
    """)
    assert sum("worker_concurrency" in problem for problem in problems) == warnings


@pytest.mark.parametrize(
    ("value", "memory", "tasks"), [("2048", 2, 2048), ("2e3", 2, 2000), ("0", None, None), ("", None, None)]
)
def test_limits_of_a_child_can_be_strings(site: Site, value: str, memory: Any, tasks: Any) -> None:
    assert get_setting(site, "max_memory", worker_max_memory_per_child=value) == memory
    assert get_setting(site, "max_tasks_per_child", worker_max_tasks_per_child=value) == tasks


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("worker_concurrency", "-1"),
        ("worker_max_memory_per_child", "200MB"),
        ("worker_max_tasks_per_child", "-1"),
        ("task_time_limit", "5m"),
        ("task_soft_time_limit", "nan"),
    ],
)
def test_invalid_number_is_a_usage_error(site: Site, name: str, value: str) -> None:
    with pytest.raises(ClientError, match=f"CommandError: Celery's {name} .*, got '{value}'"):
        get_setting(site, "pool", **{name: value})


def test_invalid_time_limit_is_refused_when_the_task_is_sent(site: Site, key: str) -> None:
    with pytest.raises(ClientError, match="time_limit must be a positive number or None, got '5m'"):
        site.run("add.apply_async((1, 2), task_id=key, time_limit='5m')", key=key)
    assert site.jobs(key) == []


def test_time_limits_can_be_strings(new_site: Callable[..., Site], key: str) -> None:
    site = new_site("CELERY_TASK_TIME_LIMIT, CELERY_TASK_SOFT_TIME_LIMIT = '300', '0'")
    site.run("add.apply_async((1, 2), task_id='stored').id")
    # An earlier release stored the strings.
    site.sql("""UPDATE django_pgqueue_job SET headers = headers || '{"time_limits": ["300", "60"]}'""")
    site.start_worker("-c1", wait=False)

    assert site.wait_for_result("stored") == site.call("add.delay(1, 2)") == ("SUCCESS", 3)
    stopped = site.call("unlimited.apply_async([key, 'return'], soft_time_limit='0.3')", key=key)
    assert stopped == ("SUCCESS", "cleaned up")
