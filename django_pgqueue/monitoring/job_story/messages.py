"""Sentences about a job, whose times and references the admin renders as HTML and the commands as plain text."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime

from django.utils.translation import gettext as _

from ...text.formatting import format_timestamp


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelObjectReference:
    """A job, limit or queue that is mentioned in a message. The admin renders it as a link."""

    model_name: str
    key: str
    state: str = ""

    def __str__(self) -> str:
        return f"{self.key} ({_(self.state)})" if self.state else self.key


type JobHistoryMessageValue = (
    str | int | datetime | ModelObjectReference | JobHistoryMessage | tuple[JobHistoryMessage, ...]
)


@dataclass(frozen=True, slots=True, kw_only=True)
class JobHistoryMessage:
    """A message that explains a job's history, stored as a format string and its values.

    The values are kept separate so that the admin can render them as HTML. `str()` returns plain text.
    """

    template: str
    parts: Mapping[str, JobHistoryMessageValue] = field(default_factory=dict)

    def __str__(self) -> str:
        return self.template.format(
            **{name: format_history_message_value(part) for name, part in self.parts.items()}
        )


def format_history_message_value(part: JobHistoryMessageValue) -> str:
    """Format a value, such as a datetime or a nested message, for a plain-text job explanation."""
    if isinstance(part, tuple):
        return "; ".join(map(str, part))
    return format_timestamp(part) if isinstance(part, datetime) else str(part)


def build_message(template: str, **parts: JobHistoryMessageValue) -> JobHistoryMessage:
    """Return a message whose `parts` fill the placeholders of a translated template."""
    return JobHistoryMessage(template=template, parts=parts)
