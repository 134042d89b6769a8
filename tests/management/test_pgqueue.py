"""Tests for dispatching from `pgqueue` to its subcommands."""

import shlex
from argparse import ArgumentParser, _SubParsersAction
from io import StringIO
from typing import Any

import pytest
from django.core.management import CommandError, call_command, execute_from_command_line

from django_pgqueue.management.subcommands import SUBCOMMANDS, load_subcommand
from django_pgqueue.models import Event, Job
from tests.support.jobs import new_job


def run_from_command_line(*args: str) -> int | str | None:
    """Run `manage.py pgqueue` in this process and return its exit status."""
    try:
        execute_from_command_line(["manage.py", "pgqueue", *args])
    except SystemExit as error:
        return error.code
    return 0


def get_parsers(name: str) -> list[ArgumentParser]:
    """Return the parser of a subcommand, followed by the parsers of its actions."""
    parser = load_subcommand(name).create_parser("manage.py", f"pgqueue {name}")
    groups = [action for action in parser._actions if isinstance(action, _SubParsersAction)]
    return [parser, *(subparser for group in groups for subparser in group.choices.values())]


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_examples_in_help_text_are_valid_commands(name: str) -> None:
    for parser in get_parsers(name):
        prefix = f"  {parser.prog}"
        examples = [line for line in parser.format_help().splitlines() if line.startswith(prefix)]
        assert examples, parser.prog
        for example in examples:
            parser.parse_args(shlex.split(example.removeprefix(prefix)))


@pytest.mark.parametrize(("args", "status"), [([], 0), (["--help"], 0), (["unknown"], 2)])
def test_missing_or_unknown_subcommand_lists_subcommands(args: list[str], status: int, capsys: Any) -> None:
    assert run_from_command_line(*args) == status
    output = "".join(capsys.readouterr())
    assert [name for name in SUBCOMMANDS if name not in output] == []


@pytest.mark.parametrize("name", ["jobs", "queues", "schedules"])
def test_subcommand_without_action_lists_its_actions(name: str, capsys: Any) -> None:
    assert run_from_command_line(name) == 2
    actions = [parser.prog.split()[-1] for parser in get_parsers(name)[1:]]
    assert len(actions) > 1
    assert ",".join(actions) in capsys.readouterr().err


def test_misspelled_subcommand_is_reported_even_if_followed_by_a_valid_one(capsys: Any) -> None:
    assert run_from_command_line("job", "list", "--queue-name", "status") == 2
    assert "invalid choice: 'job'" in capsys.readouterr().err


def test_option_before_subcommand_is_usage_error(capsys: Any) -> None:
    assert run_from_command_line("--no-color", "runworker") == 2
    assert "The subcommand must come first" in capsys.readouterr().err


@pytest.mark.parametrize("args", ["jobs --traceback list x", "jobs list x --traceback -v 2 --no-color"])
def test_django_options_are_accepted_before_and_after_action_name(args: str) -> None:
    with pytest.raises(CommandError, match="'x'"):
        run_from_command_line(*args.split())


def test_subcommand_runs_system_checks_unless_skipped(settings: Any, capsys: Any) -> None:
    settings.TASKS = {"default": {**settings.TASKS["default"], "QUEUES": "emails"}}
    assert run_from_command_line("jobs", "list", "x") == 2
    assert "QUEUES" in capsys.readouterr().err
    assert run_from_command_line("jobs", "list", "x", "--skip-checks") == 2
    assert "'x'" in capsys.readouterr().err


@pytest.mark.django_db(transaction=True)
def test_call_command_accepts_keyword_options() -> None:
    job_id = new_job(state="failed")
    out = StringIO()
    call_command("pgqueue", "jobs", "retry", job_id, by="anna", stdout=out)
    assert out.getvalue().startswith("1 job changed")
    assert Event.objects.get().actor == "anna"
    call_command("pgqueue", "jobs", "move", queue_name="default", to_priority=5, stdout=out)
    assert Job.objects.get().priority == 5
    with pytest.raises(CommandError, match="--concurrency must be between"):
        call_command("pgqueue", "runworker", concurrency=0)


@pytest.mark.django_db(transaction=True)
def test_call_command_accepts_a_list_of_job_ids_as_a_keyword() -> None:
    selected_id, _other_id = new_job(), new_job()
    for ids in (selected_id, str(selected_id)):
        with pytest.raises(CommandError, match="ids must be a list of job IDs"):
            call_command("pgqueue", "jobs", "cancel", ids=ids)
    call_command("pgqueue", "jobs", "cancel", ids=[selected_id])
    assert Job.objects.get(state="cancelled").pk == selected_id


@pytest.mark.parametrize("args", ["queues pause emails", "jobs list", "status"])
def test_call_command_rejects_keyword_of_another_subcommand_or_action(args: str) -> None:
    with pytest.raises(TypeError, match=r"Unknown option\(s\) for pgqueue [a-z ]+: dry_run\."):
        call_command("pgqueue", *args.split(), dry_run=True)
