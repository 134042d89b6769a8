"""Tests that health, status and metrics cover every database, and that one server's outage is contained."""

import json
import threading
from contextlib import suppress
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError, connections
from django.db.models.functions import Now
from django.test import RequestFactory

from django_pgqueue.models import Job
from django_pgqueue.monitoring.databases import query_databases
from django_pgqueue.views import MetricsView
from testproject.lab.waiting import until
from tests.support.server import throwaway_server

from . import shards as tasks
from .shards import ALIASES, echo, shard

pytestmark = [pytest.mark.django_db(databases=ALIASES, transaction=True), pytest.mark.usefixtures("shards")]

WAIT = timedelta(seconds=60)


def run(*args):
    """Run a subcommand of `pgqueue`, and return its exit status and output."""
    output = StringIO()
    try:
        call_command("pgqueue", *args, stdout=output)
    except SystemExit as error:
        return error.code, output.getvalue()
    except CommandError as error:
        return error.returncode, output.getvalue()
    return 0, output.getvalue()


def scrape():
    MetricsView._cache.clear()
    request = RequestFactory().get("/", headers={"Authorization": "Bearer token"})
    response = MetricsView.as_view(token="token")(request)
    assert response.status_code == 200
    return response.content.decode()


def test_backlog_in_the_second_database_is_reported():
    idle = "0 jobs due, 0 running, 0 workers"
    assert run("health") == (0, f"OK: [default] {idle}; [other] {idle}\n")
    an_hour_ago = Now() - timedelta(hours=1)
    Job.objects.using("other").create(task="shop.send", enqueued_at=an_hour_ago, run_after=an_hour_ago)
    assert run("health") == (2, "CRITICAL: [other] No worker is alive, and there are jobs in: default\n")
    assert run("health", "--database=default") == (0, f"OK: {idle}\n")
    first, second = run("status")[1].split("DATABASE  other\n")
    assert "no alerts" in first
    assert "No worker is alive" in second
    assert "start a worker: manage.py runworker --database other " in " ".join(second.split())  # May wrap.
    databases = json.loads(run("status", "--json")[1])["databases"]
    assert [len(databases[alias]["problems"]) for alias in ALIASES] == [0, 1]
    metrics = scrape()
    assert 'pgqueue_problems{database="default",severity="critical"} 0.0' in metrics
    assert 'pgqueue_problems{database="other",severity="critical"} 1.0' in metrics
    assert metrics.count("# TYPE pgqueue_problems gauge") == 1


def test_unresponsive_database_times_out():
    released = threading.Event()
    try:
        results = query_databases(lambda using: released.wait(), ALIASES, timeout=timedelta(seconds=0.05))
    finally:
        released.set()
    assert [type(result) for result in results.values()] == [TimeoutError, TimeoutError]


@pytest.fixture
def second_server(monkeypatch):
    """Move the alias `other` to its own server."""
    with throwaway_server() as server, monkeypatch.context() as patch:
        connections["other"].close()
        params = server.target().params
        for name, value in {"HOST": "host", "PORT": "port", "USER": "user", "NAME": "dbname"}.items():
            patch.setitem(connections["other"].settings_dict, name, params[value])
        yield server
        connections["other"].close()


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.parametrize("pool", ["threads", "processes"])
def test_stopping_one_server_affects_only_its_queue(second_server, worker_process, pool):
    def count_done(alias):
        with suppress(OperationalError):
            return Job.objects.using(alias).filter(state="done").count()
        connections[alias].close()

    def run_parent_and_child(alias, total):
        with shard(alias):
            tasks.enqueue_child.enqueue()
        until(lambda: count_done(alias) == total, f"{total} jobs are done in {alias}", within=WAIT)

    env = {
        "DJANGO_SETTINGS_MODULE": "tests.databases.settings",
        "OTHER": json.dumps(second_server.target().params),
    }
    for alias in ALIASES:
        worker_process("--database", alias, "--pool", pool, "--concurrency", "1", env=env)
        run_parent_and_child(alias, 2)
    assert run("health")[0] == 0
    with shard("other"):
        delayed = echo.using(run_after=timedelta(seconds=3)).enqueue("delayed")

    second_server.stop(immediately=True)
    connections["other"].close()
    run_parent_and_child("default", 4)
    with pytest.raises(OperationalError):
        delayed.cancel()
    code, text = run("health")
    assert code == 3
    assert text.startswith("UNKNOWN: [other] Database error: ")
    code, text = run("status")
    assert code == 1
    assert "1 alive" in text.partition("DATABASE  other\nUNAVAILABLE  Database error")[0]
    assert list(json.loads(run("status", "--json")[1])["databases"]["other"]) == ["error"]
    metrics = scrape()
    assert 'pgqueue_database_up{database="other"} 0.0' in metrics
    assert 'pgqueue_workers{database="default",health="alive"} 1.0' in metrics

    second_server.start()
    assert delayed.wait(WAIT).return_value == "delayed"
    run_parent_and_child("other", 5)
    assert count_done("default") == 4
    assert 'pgqueue_database_up{database="other"} 1.0' in scrape()
