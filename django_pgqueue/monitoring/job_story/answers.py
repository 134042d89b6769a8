"""Read a job's waits and answers as operators may see them, for `explain` and the admin's job page."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.db.models import QuerySet
from django.db.models.functions import Left

from ...models import Answer, Job
from ...models.payloads import build_payload_text_expression
from ...redaction import REDACTED, is_secret
from ...serialization import split_result
from ..arguments import JobValueReader
from ..keys import MAX_READ_CHARS, mask_key

if TYPE_CHECKING:
    from .history import HistoryJob

MAX_SHOWN_ANSWERS = 20
MAX_SHOWN_VALUE_CHARS = 20_000  # A value must be read completely to be redacted, so a larger one is left out.


def fetch_shown_answers(
    job: HistoryJob, redact: Callable[[Any], Any], *, using: str, **filters: Any
) -> list[Any]:
    """Return the job's newest `Answer` rows, with `shown_key` and `shown_value`, which is JSON or empty."""
    rows: QuerySet[Any] = Answer.objects.using(using).filter(job_id=job.pk, **filters).defer("value")
    rows = rows.annotate(text=Left("value", MAX_SHOWN_VALUE_CHARS + 1)).order_by("-created_at")
    if not job.has_answers or not (answers := list(rows[:MAX_SHOWN_ANSWERS])):
        return []
    payloads = Job.objects.using(using).values_list(build_payload_text_expression(MAX_READ_CHARS), flat=True)
    payload, reader = payloads.filter(pk=job.pk).first(), JobValueReader(redact)
    for answer in answers:
        answer.shown_key = mask_key(answer.key, job.task, payload, reader, is_unique=True)
        answer.shown_value = ""
        if len(answer.text or "") <= MAX_SHOWN_VALUE_CHARS:
            with suppress(RecursionError):
                document = split_result(answer.text)[0] or "null"
                value = REDACTED if is_secret(answer.key) else reader.read(document)
                answer.shown_value = json.dumps(value, indent=2, ensure_ascii=False)
    return answers
