"""`runworker` says what replaces each option of `celery worker`."""

from io import StringIO

import pytest
from celery.bin.worker import worker as celery_worker
from django.core.management import CommandError

from django_pgqueue.management.commands.runworker import Command
from django_pgqueue.management.worker_options import explain_celery_options
from tests.support.commands import parse_worker_flags


@pytest.mark.parametrize("level", [["-l", "info"], ["-linfo"], ["--loglevel=INFO"], ["--loglevel", "info"]])
def test_every_pasted_option_is_explained_at_once(level: list[str]) -> None:
    errors = StringIO()
    with pytest.raises(SystemExit, match="2"):
        Command(stderr=errors).run_from_argv(["manage.py", "runworker", *level, "-Q", "celery", "-B"])

    first, second = errors.getvalue().splitlines()
    assert "Use -v 2" in first and "celery beat" in second


def test_each_option_of_celerys_worker_is_either_accepted_or_explained() -> None:
    parser = Command().create_parser("manage.py", "runworker")
    ours = set(parser._option_string_actions)
    theirs = {name for option in celery_worker.params for name in option.opts}

    assert {name for name in ours | theirs if list(explain_celery_options([name]))} == theirs - ours
    assert parser.parse_known_args(sorted(theirs - ours))[1] == sorted(theirs - ours)


def test_subclass_can_have_an_option_that_celerys_worker_has() -> None:
    class WithPidfile(Command):
        requires_system_checks = []

        def add_arguments(self, parser) -> None:
            super().add_arguments(parser)
            parser.add_argument("--pidfile")

        def handle(self, *args, **options) -> str:
            return options["pidfile"]

    output = StringIO()
    WithPidfile(stdout=output).run_from_argv(["manage.py", "runworker", "--pidfile", "worker.pid"])
    assert output.getvalue() == "worker.pid\n"


@pytest.mark.parametrize(("pool", "advice"), [("prefork", "processes"), ("gevent", "threads")])
def test_celerys_pool_is_explained(pool: str, advice: str) -> None:
    with pytest.raises(CommandError, match=f"Use --pool {advice} instead"):
        parse_worker_flags(f"--pool={pool}")
