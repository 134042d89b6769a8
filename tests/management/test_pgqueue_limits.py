"""`pgqueue limits`: what it lists and sets, and what it refuses."""

from __future__ import annotations

import json
from io import StringIO

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError

from django_pgqueue.models import LimitState
from tests.support.tools import new_job

pytestmark = pytest.mark.django_db(transaction=True)


def run(*words: str) -> str:
    out = StringIO()
    call_command("pgqueue", "limits", *words, stdout=out)
    return out.getvalue()


def test_the_list_shows_keys_with_blocked_jobs_first_and_those_that_no_worker_has_met() -> None:
    LimitState.objects.create(key="a", concurrency=2, rate=100 / 60, burst=1, tokens=1)
    new_job(state="blocked", limit_key="z\nz", limit_concurrency=1)
    new_job(limit_key="a")
    head, first, second = (line.split("  ") for line in run("list").splitlines())
    assert [cell.strip() for cell in head if cell] == ["IN HAND", "BLOCKED", "RULE", "KEY"]
    assert [cell.strip() for cell in first if cell.strip()] == ["0", "1", "no worker has met it yet", r"z\nz"]
    assert [cell.strip() for cell in second if cell.strip()] == ["1", "0", "2 at once, 100/m", "a"]
    assert len(run("list", "--limit", "1").splitlines()) == 2
    (found,) = json.loads(run("list", "a", "--json"))
    assert (found["key"], found["concurrency"], found["in_hand"], found["next_token_in"]) == ("a", 2, 1, None)


def test_numbers_are_set_and_cleared_in_the_name_of_whoever_says_so() -> None:
    assert "3 at once, 80/h, burst 4" in run(
        *("set", "a", "--concurrency", "3", "--rate", "20/15m", "--burst", "4", "--by", "anna")
    )
    assert LimitState.objects.get().set_by == "anna"
    run("clear", "a")
    assert not LimitState.objects.get().has_overrides
    assert LimitState.objects.get().set_by != ""


def test_a_key_that_no_job_has_had_is_set_with_a_word_about_it(capsys) -> None:
    """It may be one without its task's path, and then nobody is limited by it."""
    new_job(limit_key="met")
    run("set", "met", "--concurrency", "3")
    assert capsys.readouterr().err == ""
    run("set", "tenant-42", "--concurrency", "3")
    assert "with the task's path" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        (("set", "a"), 2, "set needs --concurrency N, --rate N/TIME or both"),
        (("set", "a", "--concurrency", "-1"), 2, "--concurrency must be between 0"),
        (("set", "a", "--rate", "100"), 2, "--rate must be like 100/m, 5/s or 20/15m, not '100'"),
        (("set", "a", "--rate", "100/x"), 2, "--rate must be a time like"),
        (("set", "a", "--rate", "0/m"), 2, "Rate count must be between 1"),
        (("set", "a", "--rate", "1/m", "--burst", "0"), 2, "--burst must be between 1"),
        (("set", "", "--concurrency", "1"), 2, "a limit is named by its key"),
        (("clear", "a"), 1, "nothing was set for the limit 'a'"),
    ],
)
def test_nonsense_is_one_clear_line(words: tuple[str, ...], code: int, message: str) -> None:
    with pytest.raises(CommandError, match=message) as caught:
        run(*words)
    assert caught.value.returncode == code
    assert not LimitState.objects.exists()
