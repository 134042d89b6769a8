"""`manage.py pgqueue`: dispatch to one of the commands in `management.subcommands`."""

from typing import Any

from django.core.management.base import BaseCommand, CommandParser, DjangoHelpFormatter

from ..base import USAGE_EXIT_CODE, BrokenPipeSafeCommand, add_django_options, set_parser_help_text
from ..subcommands import SUBCOMMANDS, load_subcommand


class SubcommandParser(CommandParser):
    """An argument parser that also records which options the chosen subcommand accepts."""

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> Any:
        """Parse the arguments, and store the names of the accepted options in `namespace.subcommand_options`."""
        namespace, remaining = super().parse_known_args(args, namespace)
        namespace.subcommand_options = vars(namespace).keys() - {"subcommand_options"}
        return namespace, remaining


class Command(BrokenPipeSafeCommand):
    """The `pgqueue` management command, which dispatches to subcommands such as `status` and `jobs`."""

    help = "Runs workers, and monitors and manages the job queue. Use SUBCOMMAND --help for details."
    suppressed_base_arguments = DjangoHelpFormatter.show_last

    def add_arguments(self, parser: CommandParser) -> None:
        """Declare every subcommand's arguments, so that `call_command()` accepts them as keywords."""
        set_parser_help_text(parser, self.help, ["status", "jobs retry 42", "queues pause emails --until 2h"])
        subparsers = parser.add_subparsers(
            title="subcommands", dest="subcommand", metavar="SUBCOMMAND", parser_class=SubcommandParser
        )
        for name in SUBCOMMANDS:
            command = load_subcommand(name)
            subparser = subparsers.add_parser(name, help=command.help, description=command.help)
            command.add_arguments(subparser)
            add_django_options(subparser)

    def run_from_argv(self, argv: list[str]) -> None:
        """Pass the command line to the subcommand, without importing the other subcommands."""
        program, command_name, *args = argv
        name = next((arg for arg in args if arg in SUBCOMMANDS), None)
        if name is None or not (name == args[0] or args[0].startswith("-")):
            super().run_from_argv(argv)  # Prints the help or a usage error.
        elif name != args[0]:
            self.stderr.write(f"The subcommand must come first: {command_name} {name} [options]")
            raise SystemExit(USAGE_EXIT_CODE)
        else:
            load_subcommand(name).run_from_argv([program, f"{command_name} {name}", *args[1:]])

    def execute(self, *args: Any, **options: Any) -> str | None:
        """Run the subcommand for `call_command()`, or print the help if there is no subcommand."""
        if name := options.pop("subcommand"):
            self._reject_unknown_options(name, options.pop("subcommand_options"), options)
            return load_subcommand(name).execute(*args, **options)
        return super().execute(*args, **{**options, "skip_checks": True})

    def _reject_unknown_options(self, subcommand: str, valid: set[str], options: dict[str, Any]) -> None:
        """Raise TypeError if `call_command()` was given an option that the chosen subcommand does not accept.

        Django's own validation accepts the options of all subcommands.
        """
        standard = vars(BaseCommand().create_parser("", subcommand).parse_args([]))
        if unknown := options.keys() - {*valid, *standard, *self.base_stealth_options}:
            command = f"pgqueue {subcommand} {options.get('action', '')}".rstrip()
            raise TypeError(
                f"Unknown option(s) for {command}: {', '.join(sorted(unknown))}. "
                f"Valid options are: {', '.join(sorted(valid - {'action'}))}."
            )

    def handle(self, *args: Any, **options: Any) -> None:
        """Print the help."""
        self.stdout.write(self.create_parser("manage.py", "pgqueue").format_help())
