"""Helpers that read captured log records."""

from typing import Any


def get_messages(caplog: Any, event: str) -> list[str]:
    """Return the captured log messages of one event."""
    return [record.getMessage() for record in caplog.records if getattr(record, "event", None) == event]


def get_email_error_records(caplog: Any) -> list[Any]:
    return [record for record in caplog.records if getattr(record, "event", None) == "email_error"]


def get_log_without_email_errors(caplog: Any) -> str:
    """Return the log without the only event that may quote a message."""
    excluded = get_email_error_records(caplog)
    return "\n".join(caplog.handler.format(record) for record in caplog.records if record not in excluded)
