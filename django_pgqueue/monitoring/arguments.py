"""Read jobs' arguments as operators may see them, and match them against `name=value` filters.

The admin and `pgqueue jobs` both use this module. Filters are applied in Python, because the names of positional
arguments come from the task's signature, and because a filter must never match a redacted value.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from functools import cache
from typing import Any, NamedTuple

from django.db.models import QuerySet, TextField
from django.db.models.functions import Cast

from ..constants import CELERY_MESSAGE_ARGUMENT
from ..models import Job
from ..models.payloads import HideSensitiveArguments, build_payload_text_expression
from ..redaction import REDACTED, hide_sensitive_arguments, redact_payload, redact_secrets
from ..serialization import parse_json_for_display
from ..tasks.parameter_names import get_parameters
from ..tasks.registry import find_task_or_none
from ..tasks.stored_secrets import hide_and_name_arguments

BATCH_SIZE = 2_000
# Larger payloads are fetched one at a time, to limit the memory that a batch uses.
MAX_BATCHED_PAYLOAD_CHARS = 16_000
# The job list shows these values as Python does, and the job's page shows them as JSON.
_PYTHON_CONSTANTS = {"True": "true", "False": "false", "None": "null"}


class JobValueReader:
    """Parses and redacts stored JSON. Use one for each request or command, because it remembers missing tasks."""

    def __init__(
        self, redact: Callable[[Any], Any] = redact_secrets, *, trust_keywords: bool = False
    ) -> None:
        self._trust_keywords = trust_keywords  # Whether to show the keyword arguments of an unknown task.
        self._redact = redact
        self.find_task = cache(find_task_or_none)

    def read(self, text: str, *, task: str | None = None) -> Any:
        """Return the redacted value. Pass the job's `task` for a payload. Deep nesting raises RecursionError."""
        value = self.read_unredacted(text, task=task)
        return self._redact(value) if task is None else redact_payload(value, self._redact)

    def read_unredacted(self, text: str, *, task: str | None = None) -> Any:
        """Return the value that `redact` receives, with positional arguments named and sensitive ones hidden."""
        value = parse_json_for_display(text)
        if task is not None and '"sensitive"' in text:
            value = hide_sensitive_arguments(value)
            # A Celery job's message is not an argument of its task.
            if _as_dict(value).get("sensitive") == [CELERY_MESSAGE_ARGUMENT]:
                del value["sensitive"]
                _as_dict(value.get("kwargs")).pop(CELERY_MESSAGE_ARGUMENT, None)
        return value if task is None else self._name_arguments(task, value)

    def may_have_parameter(self, task: str, name: str) -> bool:
        """Return whether the task has a parameter with this name, or this process does not know the task."""
        found = self.find_task(task)
        return found is None or name in get_parameters(found)

    def _name_arguments(self, task: str, payload: Any) -> Any:
        callback = payload.get("on_failure") if isinstance(payload, dict) else None
        if isinstance(callback, dict) and isinstance(callback.get("task"), str) and "payload" in callback:
            callback["payload"] = self._name_arguments(callback["task"], callback["payload"])
        match payload:
            case {"using": {"limit": str()} as options}:  # A copy of the limit key, which `keys` may mask.
                options["limit"] = REDACTED
        return hide_and_name_arguments(task, payload, self.find_task, trust_keywords=self._trust_keywords)


class StoredJob(NamedTuple):
    """The columns of a job that a search reads. The payload and the headers are JSON text."""

    pk: int
    task: str
    unique_key: str | None
    payload: str
    headers: str | None


def iter_stored_jobs(jobs: QuerySet[Any], *, newest_first: bool = True) -> Iterator[tuple[StoredJob, range]]:
    """Read the jobs in batches, and yield each job with the range of IDs that its batch covers."""
    rows = jobs.order_by("-pk" if newest_first else "pk").values_list(
        "pk",
        "task",
        "unique_key",
        build_payload_text_expression(MAX_BATCHED_PAYLOAD_CHARS),
        Cast("headers", TextField()),
    )
    batch = list(rows[:BATCH_SIZE])
    while batch:
        lowest_id, highest_id = sorted((batch[0][0], batch[-1][0]))
        ids = range(lowest_id, highest_id + 1)
        for pk, task, unique_key, payload, headers in batch:
            yield StoredJob(pk, task, unique_key, payload or _fetch_payload_text(pk, jobs.db), headers), ids
        rest = rows.filter(pk__lt=lowest_id) if newest_first else rows.filter(pk__gt=highest_id)
        batch = list(rest[:BATCH_SIZE]) if len(batch) == BATCH_SIZE else []


def _fetch_payload_text(job_id: int, using: str) -> str:
    text = Cast(HideSensitiveArguments("payload"), TextField())
    return Job.objects.using(using).filter(pk=job_id).values_list(text, flat=True).first() or "{}"


@dataclass(frozen=True, slots=True, kw_only=True)
class NameValueFilter:
    """A condition such as `customer_id=4`, which an argument or a header must meet exactly, including its case.

    Attributes:
        text: The value as the operator wrote it.
        values: What the text can mean. `4` is the number or the string, but `"4"` is only the string.
    """

    name: str
    text: str
    values: tuple[Any, ...]

    @classmethod
    def parse(cls, term: str) -> NameValueFilter:
        """Split `name=value` at the first equals sign, ignoring spaces around it."""
        name, _, text = map(str.strip, term.partition("="))
        is_quoted = len(text) > 1 and text[0] == text[-1] and text[0] in "\"'"
        values = [text[1:-1] if is_quoted else text]
        with suppress(ArithmeticError, ValueError, RecursionError):
            decoded = json.loads(_PYTHON_CONSTANTS.get(text, text))
            # A float is rounded, so a long number could otherwise match its neighbours.
            if not isinstance(decoded, float) or Decimal(repr(decoded)) == Decimal(text):
                values.append(decoded)
        return cls(name=name, text=text, values=tuple(item for item in values if REDACTED not in str(item)))

    def is_redacted(self) -> bool:
        """Return whether an argument with this name and value would be redacted, so that nothing can match."""
        return not self.values or redact_secrets({self.name: self.values[-1]}) != {self.name: self.values[-1]}

    def accepts(self, value: Any) -> bool:
        """Return whether an argument or header has this filter's value."""
        # In Python, True == 1.
        return value in self.values and any(
            value == item and isinstance(value, bool) == isinstance(item, bool) for item in self.values
        )


class NameValueMatcher:
    """Decides which jobs meet all of the filters.

    Attributes:
        unnamed: The number of jobs, by task, that did not match but might have, because a positional argument
            whose name is unknown has the value or is hidden.
    """

    def __init__(self, filters: Sequence[NameValueFilter], reader: JobValueReader) -> None:
        self._filters = filters
        self._reader = reader
        self.unnamed: Counter[str] = Counter()

    def select(self, job: StoredJob) -> bool:
        """Return whether the job matches, and count it in `unnamed` if that cannot be decided."""
        # The redacted values are compared first, so that the time taken reveals nothing about a secret. The stored
        # values must match too, because a project's redact() can use any text as its mask.
        is_match = True
        for read in (self._reader.read, self._reader.read_unredacted):
            try:
                call = _as_dict(read(job.payload, task=job.task))
                headers = _as_dict(job.headers and read(job.headers))
            except RecursionError:
                return False
            args, kwargs = call.get("args"), _as_dict(call.get("kwargs"))
            for item in self._filters:
                if any(item.name in named and item.accepts(named[item.name]) for named in (kwargs, headers)):
                    continue
                if item.name in kwargs or not isinstance(args, list):
                    return False
                is_hidden = REDACTED in args and self._reader.may_have_parameter(job.task, item.name)
                if not (is_hidden or any(map(item.accepts, args))):
                    return False
                is_match = False
        if not is_match:
            self.unnamed[job.task] += 1
        return is_match


def _as_dict(value: Any) -> dict[str, Any]:
    """Return the value if it is a dictionary. Raw SQL or a project's redact() can produce any JSON value."""
    return value if isinstance(value, dict) else {}
