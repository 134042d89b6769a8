"""A smoke test of the demo, and a test that it leaves an existing user alone."""

import os
import subprocess
import sys

import pytest

from testproject import MANAGE
from testproject.demo.orders import reset_demo_user

pytestmark = pytest.mark.nightly


def test_demo_passes(scratch, tmp_path):
    command = [sys.executable, MANAGE, "demo", "--orders", "4"]
    env = {**os.environ, "PGQUEUE_DATABASE_URL": scratch, "SHOP_FILES": str(tmp_path)}
    result = subprocess.run(
        command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "PASS  every customer received exactly one email" in result.stdout
    assert "Receipts without fencing: 2 · with fencing: 1\n" in result.stdout


def test_unrelated_user_named_demo_is_unchanged(django_user_model):
    user = django_user_model.objects.create_user("demo", "someone@example.org")
    assert reset_demo_user() is None
    assert django_user_model.objects.values_list("password", "is_superuser").get() == (user.password, False)
