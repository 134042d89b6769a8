"""Smoke tests of the demo, and a test that it leaves an existing user alone."""

import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import closing, contextmanager
from datetime import timedelta
from http.client import HTTPConnection
from http.cookiejar import CookieJar
from types import SimpleNamespace
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest

from django_pgqueue.models import Job, LimitState
from django_pgqueue.testing import run_jobs
from testproject import MANAGE
from testproject.demo import workload
from testproject.demo.orders import reset_demo_user
from testproject.demo.run import TIME_LIMIT

pytestmark = pytest.mark.nightly


@pytest.fixture
def env(scratch, tmp_path):
    return {**os.environ, "PGQUEUE_DATABASE_URL": scratch, "SHOP_FILES": str(tmp_path)}


@pytest.mark.timeout(TIME_LIMIT.total_seconds() + 120)
def test_demo_passes(env):
    """The demo's own time limits allow for a busy machine, and name the step that is stuck."""
    result = manage(env, "demo", "--orders", "4")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "PASS  every customer received exactly one email" in result.stdout
    assert "Receipts without fencing: 2 · with fencing: 1\n" in result.stdout


@contextmanager
def serve_demo(env):
    """Run `demo --serve`, and yield its port and the password of the user demo."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    command = [sys.executable, MANAGE, "demo", "--serve", "--orders", "4", "--port", str(port)]
    with subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as demo:
        try:
            login = next(line for line in demo.stdout if line.startswith(b"Login"))
            assert any(b"Press Ctrl-C" in line for line in demo.stdout)
            yield port, login.split()[-1].decode()
        finally:
            demo.send_signal(signal.SIGINT)
            demo.communicate(timeout=60)


def manage(env, *args):
    return subprocess.run(
        [sys.executable, MANAGE, *args], env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )


def test_server_has_styles_but_no_debug_pages(env):
    def get(path, host="127.0.0.1"):
        with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as client:
            client.request("GET", path, headers={"Host": host})
            response = client.getresponse()
            return response.status, b"DEBUG" in response.read()

    with serve_demo(env) as (port, _password):
        assert get("/admin/", host="attacker.example") == (400, False)
        assert get("/missing/") == get("/static/missing.css") == (404, False)
        assert get("/admin/login/") == get("/static/admin/css/base.css") == (200, False)


@pytest.mark.parametrize("queue", ["receipts", "*"])
def test_server_starts_while_a_queue_is_paused_and_keeps_the_pause(env, queue):
    manage(env, "migrate").check_returncode()
    manage(env, "pgqueue", "queues", "pause", queue).check_returncode()
    with serve_demo(env):
        pass
    assert "the queue receipts is paused" in manage(env, "demo").stderr


def test_sample_schedule_keeps_its_changes_at_a_restart(env):
    def run_on_schedule(code):
        schedules = "Schedule.objects.filter(name='demo order summary')"
        return manage(env, "shell", "-c", f"print({schedules}.{code})").stdout.splitlines()[-1]

    with serve_demo(env):
        assert run_on_schedule("update(rule='0 3 * * *')") == "1"
    with serve_demo(env):
        assert run_on_schedule("get().rule") == "0 3 * * *"


def test_server_offers_the_tasks_of_the_workload_but_not_of_the_lab(env):
    cookies = CookieJar()
    browser = build_opener(HTTPCookieProcessor(cookies), ProxyHandler({}))
    with serve_demo(env) as (port, password):
        url = f"http://127.0.0.1:{port}/admin/login/?next=/admin/django_pgqueue/taskstats/"
        browser.open(url).close()
        form = {"username": "demo", "password": password, "csrfmiddlewaretoken": next(iter(cookies)).value}
        with browser.open(url, urlencode(form).encode()) as response:
            offered = set(re.findall(r"enqueue/\?task=([\w.]+)", response.read().decode()))
    assert {workload.sync_stock.module_path, workload.send_confirmation.module_path} <= offered
    assert not [path for path in offered if ".lab." in path]


def test_workload_shows_compensation_an_ordered_key_a_pause_and_an_answer(transactional_db, monkeypatch):
    monkeypatch.setattr(workload, "time", SimpleNamespace(sleep=lambda seconds: None, time=lambda: 0))
    for second in (0, 5):
        workload.enqueue_traffic(second)
    for _ in range(5):  # Running until idle would skip the pause and the backoff.
        run_jobs()

    def get_states(task):
        return list(Job.objects.filter(task=task.module_path).order_by("pk").values_list("state", flat=True))

    assert (get_states(workload.charge_card), get_states(workload.release_stock)) == (["failed"], ["done"])
    assert get_states(workload.deliver_webhook) == ["scheduled", "blocked"]
    assert LimitState.objects.get(paused_until__isnull=False).key.endswith("marketplace-bazaar")
    assert get_states(workload.refund_order) == ["scheduled"]
    run_jobs(at=timedelta(minutes=2))
    run_jobs()
    assert Job.objects.get(task=workload.refund_order.module_path).result == "approved"


def test_unrelated_user_named_demo_is_unchanged(django_user_model):
    user = django_user_model.objects.create_user("demo", "someone@example.org")
    assert reset_demo_user() is None
    assert django_user_model.objects.values_list("password", "is_superuser").get() == (user.password, False)
