"""Run all parity cases on SQLite, in autocommit mode and in a transaction, and print the failures."""

import sys
import traceback

import django
from django.core.management import call_command
from django.db import connection, transaction
from django.tasks import task_backends


def main() -> int:
    """Run the cases and return exit status 0 if all pass."""
    assert task_backends[
        "default"
    ].supports_defer  # Load the backend before the models, as a task in models.py does.
    django.setup()
    call_command("check", fail_level="WARNING", verbosity=0)
    call_command("migrate", verbosity=0)
    assert not [name for name in connection.introspection.table_names() if name.startswith("django_pgqueue_")]

    from . import cases, policies, workflows  # noqa: F401  Registers the cases.
    from .registry import CASES, finish, start
    from .tasks import Order

    wrong = 0
    for name in CASES:
        for is_inside in (False, True):
            try:
                if is_inside:
                    with transaction.atomic():
                        finish(start(name))
                else:
                    finish(start(name))
            except Exception:
                wrong += 1
                sys.stdout.write(
                    f"{name}{', inside a transaction' if is_inside else ''}: {traceback.format_exc(limit=-2)}"
                )
            Order.objects.all().delete()
    sys.stdout.write(f"{len(CASES)} cases passed\n" if not wrong else f"{wrong} cases failed\n")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
