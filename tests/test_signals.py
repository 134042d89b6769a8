"""Tests that errors in signal receivers are contained and that unused signals are skipped."""

import logging

import django.tasks.signals
import pytest
from django.dispatch import Signal
from django.tasks.signals import task_finished

from django_pgqueue import signals
from django_pgqueue.signals import send_signal


def test_system_exit_in_receiver_is_suppressed_and_logged(caplog) -> None:
    signal = Signal()

    def exiting_receiver(sender: object, **kwargs: object) -> None:
        raise SystemExit(3)

    signal.connect(exiting_receiver)
    send_signal(signal, None)
    (record,) = caplog.records
    assert (record.event, record.exc_info[0]) == ("receiver_failed", SystemExit)


@pytest.mark.parametrize(
    ("debug", "level", "expected"),
    [(False, logging.INFO, False), (True, logging.INFO, True), (False, logging.ERROR, True)],
)
def test_signal_is_skipped_if_nothing_would_receive_or_log_it(
    settings, monkeypatch, debug: bool, level: int, expected: bool
) -> None:
    """Without DEBUG or a project receiver, no signal is sent for a successful job."""
    from django.utils.log import AdminEmailHandler, RequireDebugFalse, RequireDebugTrue

    settings.DEBUG = debug
    console, mail = logging.StreamHandler(), AdminEmailHandler()
    console.setLevel(logging.INFO)
    console.addFilter(RequireDebugTrue())
    mail.setLevel(logging.ERROR)
    mail.addFilter(RequireDebugFalse())
    logger = logging.Logger("django.tasks", logging.INFO)
    logger.handlers = [console, mail]
    monkeypatch.setattr(signals, "_LOGGER", logger)
    assert signals.should_send_signal(task_finished, level) is expected


def test_signal_is_skipped_without_a_log_handler_or_receiver(monkeypatch) -> None:
    """Python's last-resort handler would only repeat the traceback that the worker has printed."""
    monkeypatch.setattr(signals, "_LOGGER", logging.Logger("bare", logging.INFO))
    assert not signals.should_send_signal(task_finished, logging.INFO)
    assert not signals.should_send_signal(task_finished, logging.ERROR)


@pytest.mark.parametrize("weak", [True, False])
@pytest.mark.parametrize("name", ["task_enqueued", "task_started", "task_finished"])
def test_has_receivers_counts_only_the_projects_receivers(name: str, weak: bool) -> None:
    signal = getattr(django.tasks.signals, name)

    def receiver(**kwargs: object) -> None:
        pass

    assert signal.has_listeners()
    assert not signals.has_receivers(signal)
    signal.connect(receiver, weak=weak)
    try:
        assert signals.has_receivers(signal)
    finally:
        signal.disconnect(receiver)
