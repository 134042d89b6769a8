"""Uses of Celery's undocumented parts that would raise no error if Celery changed them."""

from types import SimpleNamespace

import pytest
from celery.app.task import Context

from django_pgqueue.contrib.celery.internals import leads_to_chord

from .harness import Site

pytestmark = [pytest.mark.slow, pytest.mark.compat]


def test_importing_tasks_does_not_repeat_the_system_checks(site: Site) -> None:
    assert not site.run("""
        from unittest.mock import patch

        from django.core.checks.registry import registry
        from django_pgqueue.contrib.celery import internals

        with (
            patch.object(app.loader, "worker_initialized", False),
            patch.object(registry, "get_checks", return_value=[]) as get_checks,
        ):
            internals.import_task_modules(app)
        get_checks.called
    """)


def test_function_is_found_behind_the_autoretry_wrapper(site: Site) -> None:
    assert site.run("""
        from django_pgqueue.contrib.celery import internals

        def log_in(password): ...

        log_in_task = app.task(log_in, name="log_in", autoretry_for=[OSError], shared=False)
        function = internals.get_task_function(log_in_task)
        app.tasks.unregister("log_in")
        function is log_in
    """)


def test_disabled_fixup_connects_no_receivers(site: Site) -> None:
    assert not site.run("""
        from unittest.mock import patch

        from celery.fixups.django import DjangoFixup
        from celery.utils.dispatch import Signal
        from django_pgqueue.contrib.celery import internals

        internals.disable_django_fixup()
        with patch.object(Signal, "connect") as connect:
            DjangoFixup(app).on_worker_init(sender=object())
        connect.called
    """)


@pytest.mark.parametrize(
    "step",
    [
        None,
        "chord",
        {"subtask_type": "chain"},
        {"subtask_type": "chain", "kwargs": None},
        {"subtask_type": "group", "kwargs": {"tasks": [None, "add"]}},
    ],
)
def test_search_for_a_chord_ignores_a_malformed_step(step: object) -> None:
    chord = {"subtask_type": "chord"}
    for steps, expected in (([step], False), ([chord, step], True), ([step, chord], True)):
        assert leads_to_chord(SimpleNamespace(request=Context(chain=steps))) is expected
