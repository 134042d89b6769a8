"""Smoke tests of the demo, and a test that it leaves an existing user alone."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest

from testproject import MANAGE
from testproject.demo.orders import reset_demo_user
from testproject.demo.run import TIME_LIMIT

pytestmark = pytest.mark.nightly


@pytest.mark.timeout(TIME_LIMIT.total_seconds() + 120)
def test_demo_passes(scratch, tmp_path):
    """The demo's own time limits allow for a busy machine, and name the step that is stuck."""
    command = [sys.executable, MANAGE, "demo", "--orders", "4"]
    env = {**os.environ, "PGQUEUE_DATABASE_URL": scratch, "SHOP_FILES": str(tmp_path)}
    result = subprocess.run(command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "PASS  every customer received exactly one email" in result.stdout
    assert "Receipts without fencing: 2 · with fencing: 1\n" in result.stdout


def test_server_has_styles_but_no_debug_pages(scratch, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]

    def get(path, host="127.0.0.1"):
        with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as client:
            client.request("GET", path, headers={"Host": host})
            response = client.getresponse()
            return response.status, b"DEBUG" in response.read()

    command = [sys.executable, MANAGE, "demo", "--serve", "--orders", "4", "--port", str(port)]
    env = {**os.environ, "PGQUEUE_DATABASE_URL": scratch, "SHOP_FILES": str(tmp_path)}
    with subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as demo:
        try:
            assert any(b"Press Ctrl-C" in line for line in demo.stdout)
            assert get("/admin/", host="attacker.example") == (400, False)
            assert get("/missing/") == get("/static/missing.css") == (404, False)
            assert get("/admin/login/") == get("/static/admin/css/base.css") == (200, False)
        finally:
            demo.send_signal(signal.SIGINT)
            demo.communicate(timeout=60)


def test_unrelated_user_named_demo_is_unchanged(django_user_model):
    user = django_user_model.objects.create_user("demo", "someone@example.org")
    assert reset_demo_user() is None
    assert django_user_model.objects.values_list("password", "is_superuser").get() == (user.password, False)
