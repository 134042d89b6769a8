"""A pause causes a warning once it holds back old jobs."""

import shlex
from datetime import timedelta
from io import StringIO

import pytest
from django.core.management import call_command

from django_pgqueue import operations

from .overview import add_job, add_worker, problem_kinds

pytestmark = pytest.mark.django_db(transaction=True)
HOURS = timedelta(hours=5)


@pytest.mark.parametrize(("name", "subjects"), [("*", ["*"]), ("a", ["a", "b"])])
def test_pause_with_old_jobs_warns_until_the_suggested_command_ends_it(
    name: str, subjects: list[str]
) -> None:
    add_worker(running=4)
    add_job(queue="a", ago=HOURS)
    add_job(queue="b", ago=HOURS / 2)
    operations.pause_queue(name)
    problems = operations.overview().problems
    assert sorted(problem.subject for problem in problems) == subjects
    (problem,) = (problem for problem in problems if problem.kind == "paused")
    assert (problem.subject, problem.severity) == (name, "warning") and "5 h" in problem.text
    with pytest.raises(SystemExit, match="1"):
        call_command("pgqueue", "health", "--queue-name", "a", stdout=(output := StringIO()))
    assert "is paused" in output.getvalue()
    call_command(*shlex.split(problem.hint.partition("manage.py ")[2]), stdout=StringIO())
    assert problem_kinds() == ["behind", "behind"]


def test_pause_without_old_due_jobs_does_not_warn() -> None:
    add_job(ago=timedelta(minutes=4))
    add_job(ago=-HOURS, state="scheduled")
    operations.pause_queue("*")
    operations.pause_queue("q")
    assert problem_kinds() == []
