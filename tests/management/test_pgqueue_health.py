"""`pgqueue health`: one line, and the exit code of a monitoring plugin."""

from __future__ import annotations

import json
import re
import shlex
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.db import connections
from django.db.models.functions import Now
from django.test import override_settings

from django_pgqueue.management.subcommands.health import Command
from django_pgqueue.models import Job, Worker
from tests.project.docs.test_references import ROOT
from tests.support.tools import new_job, session

pytestmark = pytest.mark.django_db(transaction=True)
PAGE = (ROOT / "docs/monitoring.md").read_text()


def health(*words: str, timeout: str = "60") -> tuple[int, str]:
    """Return exit code and line; on a busy machine the usual time may be too short."""
    out, code = StringIO(), 0
    try:
        call_command("pgqueue", "health", *words, "--timeout", timeout, stdout=out)
    except SystemExit as end:
        code = int(end.code or 0)
    (line,) = out.getvalue().splitlines()
    return code, line


def due(queue: str, **ago: int) -> None:
    since = Now() - timedelta(**ago)
    Job.objects.filter(pk=new_job(queue=queue)).update(enqueued_at=since, run_after=since)


def alive(*queues: str) -> None:
    Worker.objects.create(id="w", host="h", pid=1, concurrency=4, queues=[*queues])


def test_an_empty_queue_is_ok_also_without_a_worker() -> None:
    assert health() == (0, "OK: 0 jobs due, 0 running, 0 workers")
    new_job(state="scheduled", run_after=Now() + timedelta(days=365))
    assert health()[0] == 0


def test_the_worst_problem_is_named_and_gives_the_exit_code() -> None:
    alive("default", "receipts")
    due("default", minutes=2)
    code, line = health()
    assert code == 1
    assert line.startswith("WARNING: Queue default: behind, the oldest job has been due for 2 min ")
    due("reports", minutes=3)
    code, line = health()
    assert (code, line[:49]) == (2, "CRITICAL: Queue reports: nobody serves it, no wor")
    assert line.endswith("(and 1 more: manage.py pgqueue status)")


def test_queues_thresholds_and_levels_can_be_chosen() -> None:
    alive("default", "receipts")
    due("default", minutes=2)
    assert health("--queue-name", "receipts,reports")[0] == 0
    assert health("--queue-name", "default")[0] == 1
    code, line = health("--critical-only")
    assert (code, line[:9]) == (0, "WARNING: ")
    assert health("--behind-after", "600")[0] == 0
    assert health("--stuck-after", "60")[0] == 2


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--queue-name", "emials"], "no backend in TASKS lists the queue 'emials', and it has no jobs"),
        (["--behind-after", "soon"], "--behind-after must be a number of seconds"),
        (["--database", "gone"], "there is no alias 'gone' in DATABASES"),
    ],
)
def test_what_cannot_be_judged_is_unknown(words: list[str], said: str) -> None:
    code, line = health(*words)
    assert code == 3
    assert line.startswith(f"UNKNOWN: {said}")


def test_any_name_may_be_a_queue_where_a_backend_lists_none() -> None:
    backend = {"BACKEND": "django_pgqueue.backend.PgQueueBackend", "QUEUES": []}
    with override_settings(TASKS={"default": backend}):
        assert health("--queue-name", "emails")[0] == 0


def test_an_unknown_flag_is_not_taken_for_a_critical_state() -> None:
    out = StringIO()
    with pytest.raises(SystemExit) as end:
        Command(stdout=out).run_from_argv(["manage.py", "pgqueue health", "--nonsense"])
    assert (end.value.code, out.getvalue()) == (3, "UNKNOWN: unrecognized arguments: --nonsense\n")


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"NAME": "postgres"}, "run manage.py migrate"),
        ({"NAME": "nowhere"}, "the database says: "),
        ({"HOST": "127.0.0.1", "PORT": "1"}, "the database says: "),
    ],
    ids=["no tables", "no database", "no server"],
)
def test_without_tables_or_a_database_nobody_can_tell(
    changed: dict[str, Any], said: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in changed.items():
        monkeypatch.setitem(connections.settings["other"], name, value)
    code, line = health("--database", "other")
    assert code == 3
    assert said in line


def test_a_table_that_somebody_has_locked_holds_up_no_probe() -> None:
    with session() as holder:
        holder.execute("LOCK TABLE django_pgqueue_job")
        code, line = health(timeout="0.3")
    assert code == 3
    assert "timeout" in line or "has not answered within 0.3 s" in line


def samples() -> list[list[str]]:
    """Return the arguments of each `pgqueue health` on the page: in a list as JSON has it, or as a shell's words."""
    found = []
    for line in re.findall(r"^.*manage\.py.*pgqueue\W+health.*$", PAGE, re.MULTILINE):
        _, is_list, rest = line.partition("command: ")
        words = json.loads(rest) if is_list else shlex.split(line, comments=True)
        found.append(words[words.index("health") + 1 :])
    return found


def test_the_sample_probes_of_the_docs_tell_a_good_queue_from_a_bad_one() -> None:
    probes = [words for words in samples() if "emails,reports" not in words]
    assert len(probes) == 4
    alive("*")
    assert [health(*words)[0] for words in probes] == [0, 0, 0, 0]
    Worker.objects.all().delete()
    due("default", minutes=11)
    assert [health(*words)[0] for words in probes] == [2, 2, 2, 2]


def test_the_thresholds_of_the_docs_are_the_defaults() -> None:
    out = StringIO()
    Command(stdout=out).create_parser("manage.py", "pgqueue health").print_help(out)
    said = dict(
        re.findall(r"(--[\w-]+) (?:SECONDS|N)\s(?:.(?!--))*?\(default:\s+(\d+)\)", out.getvalue(), re.S)
    )
    assert said == {
        "--timeout": "5",
        "--behind-after": "60",
        "--stuck-after": "300",
        "--snapshot-after": "600",
        "--failures": "10",
    }
    for text in ("1 min (`--behind-after`)", "5 min (`--stuck-after`)", "10 min (`--snapshot-after`)"):
        assert text in PAGE
