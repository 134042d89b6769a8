"""Tests for `pgqueue limits`."""

from __future__ import annotations

import json
from io import StringIO

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

from django_pgqueue.models import LimitState
from tests.support.tools import new_job

pytestmark = pytest.mark.django_db(transaction=True)


def run_command(*args: str) -> str:
    out = StringIO()
    call_command("pgqueue", "limits", *args, stdout=out)
    return out.getvalue()


def test_list_shows_limits_with_blocked_jobs_first() -> None:
    LimitState.objects.create(key="a", concurrency=2, rate=100 / 60, burst=1, tokens=1)
    new_job(state="blocked", limit_key="z\nz", limit_concurrency=1)
    new_job(limit_key="a")
    header, first, second = (line.split("  ") for line in run_command("list").splitlines())
    assert [cell.strip() for cell in header if cell] == ["ACTIVE", "BLOCKED", "RULE", "KEY"]
    assert [cell.strip() for cell in first if cell.strip()] == ["0", "1", "not yet seen by a worker", r"z\nz"]
    assert [cell.strip() for cell in second if cell.strip()] == ["1", "0", "concurrency 2, 100/m", "a"]
    assert len(run_command("list", "--limit", "1").splitlines()) == 2
    (data,) = json.loads(run_command("list", "a", "--json"))
    assert (data["key"], data["concurrency"], data["active"], data["next_token_in"]) == ("a", 2, 1, None)


@pytest.mark.essential
def test_limit_override_can_be_set_and_cleared() -> None:
    assert "concurrency 3, 80/h, burst 4" in run_command(
        "set", "a", "--concurrency", "3", "--rate", "20/15m", "--burst", "4", "--by", "anna", "--force"
    )
    assert LimitState.objects.get().set_by == "anna"
    run_command("clear", "a")
    assert not LimitState.objects.get().has_overrides
    assert LimitState.objects.get().set_by != ""


def test_setting_limit_requires_force_if_no_job_uses_its_key() -> None:
    """A key that mistakenly omits the task's path would limit no jobs."""
    new_job(state="blocked", limit_key="shop.tasks.send:tenant-42", limit_concurrency=1)
    for key, hint in (
        ("tenant-42", "Did you mean 'shop.tasks.send:tenant-42'"),
        ("x", "with the task's path"),
    ):
        with pytest.raises(CommandError, match=f"{hint}.*--force") as excinfo:
            run_command("set", key, "--concurrency", "3")
        assert excinfo.value.returncode == 2 and not LimitState.objects.exists()
    run_command("set", "shop.tasks.send:tenant-42", "--concurrency", "3")
    run_command("set", "x", "--concurrency", "3", "--force")
    assert LimitState.objects.count() == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("args", "code", "message"),
    [
        (("set", "a"), 2, "Specify --concurrency, --rate, or both."),
        (("set", "a", "--concurrency", "-1"), 2, "--concurrency must be between 0"),
        (
            ("set", "a", "--rate", "100"),
            2,
            "--rate must be N/PERIOD, such as 100/m, 5/s or 20/15m, got '100'",
        ),
        (("set", "a", "--rate", "100/x"), 2, "--rate must be a duration such as"),
        (("set", "a", "--rate", "0/m"), 2, "Rate count must be between 1"),
        (("set", "a", "--rate", "1/m", "--burst", "0"), 2, "--burst must be between 1"),
        (("set", "", "--concurrency", "1"), 2, "The limit key must be a non-empty string"),
        (("clear", "a"), 1, "Limit 'a' has no overrides"),
    ],
)
def test_invalid_arguments_do_not_save_a_limit(args: tuple[str, ...], code: int, message: str) -> None:
    with pytest.raises(CommandError, match=message) as excinfo:
        run_command(*args)
    assert excinfo.value.returncode == code
    assert not LimitState.objects.exists()
