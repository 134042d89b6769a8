"""Read a job's waits, answers and saved steps as operators may see them, for `explain` and the admin's job page."""

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.db.models import QuerySet
from django.db.models.functions import Left
from django.utils.translation import gettext as _

from ...constants import EMAIL_REPORT_TASK, EMAIL_TASK, FINISHED_STATES, State
from ...db.routing import iter_queue_databases
from ...jobs.answers import RESCUE_ADVICE
from ...models import Answer, Effect, Job
from ...models.payloads import build_payload_text_expression
from ...redaction import REDACTED, is_secret
from ...serialization import split_result
from ...tasks.tenants import remove_schema_from_key
from ..arguments import JobValueReader
from ..keys import MAX_READ_CHARS, build_key_mask, mask_key, mask_step_names
from .attempts import get_attempt_failure
from .messages import JobHistoryMessage, build_message
from .records import MAX_HISTORY_ROWS
from .timeline import HistoryEntry

if TYPE_CHECKING:
    from .records import HistoryJob, JobHistoryRecords

MAX_SHOWN_ANSWERS = 20
MAX_SHOWN_VALUE_CHARS = 20_000  # A value must be read completely to be redacted, so a larger one is left out.
# No index orders a job's steps by time, so the shown ones are the newest of this many.
MAX_READ_STEPS = 5_000


def fetch_shown_answers(job: HistoryJob, redact: Callable[[Any], Any], *, using: str) -> list[Any]:
    """Return the job's current and newest `Answer` rows, with `shown_key` and `shown_value`, which is JSON or empty."""
    rows: QuerySet[Any] = Answer.objects.using(using).filter(job_id=job.pk).defer("value")
    rows = rows.annotate(text=Left("value", MAX_SHOWN_VALUE_CHARS + 1)).order_by("deadline", "-created_at")
    if not job.has_answers or not (answers := list(rows[:MAX_SHOWN_ANSWERS])):
        return []
    payload, reader = _fetch_payload(job, using), JobValueReader(redact)
    for answer in answers:
        answer.shown_key = mask_key(answer.key, job.task, payload, reader, is_unique=True)
        answer.shown_key = build_key_mask(answer.key) if is_secret(answer.key) else answer.shown_key
        answer.shown_value = ""
        if len(answer.text or "") <= MAX_SHOWN_VALUE_CHARS:
            with suppress(RecursionError):
                document = split_result(answer.text)[0] or "null"
                value = REDACTED if is_secret(answer.key) else reader.read(document)
                answer.shown_value = json.dumps(value, indent=2, ensure_ascii=False)
    return answers


def _fetch_payload(job: HistoryJob, using: str) -> str | None:
    payloads = Job.objects.using(using).values_list(build_payload_text_expression(MAX_READ_CHARS), flat=True)
    return payloads.filter(pk=job.pk).first()


def describe_waits(job: HistoryJob, answers: Sequence[Any]) -> Iterator[JobHistoryMessage]:
    """Say what a suspended job waits for. A job that is due before all of its deadlines waits for a retry instead."""
    waits = [each for each in answers if each.deadline and each.deadline > job.clock]
    if job.state == State.SCHEDULED and waits and waits[0].deadline <= job.run_after:
        for wait in waits:
            template = _("Waiting for an answer to {key} until {at}.")
            if wait.sent_at is not None:
                template = _(
                    "The answer to {key} has arrived; waiting for a worker to mark the job as ready."
                )
            yield build_message(template, key=wait.shown_key, at=wait.deadline)


def describe_missing_answers(
    records: JobHistoryRecords, answers: Sequence[Any], using: str
) -> Iterator[JobHistoryMessage]:
    """Name the call that answers each of the job's waits, including those that a manual retry would repeat."""
    job, failure = records.job, get_attempt_failure(records, records.job.generation)
    can_rescue = job.state == State.FAILED and failure and RESCUE_ADVICE in failure.traceback_end
    has_choice = len(iter_queue_databases()) > 1
    option, selection = (f", using={using!r}", f".using({using!r})") if has_choice else ("", "")
    for answer in answers if job.state != State.DONE and not job.retry_refusal else ():
        if answer.sent_at is None and (answer.deadline or can_rescue):
            start = len(answer.key) - len(remove_schema_from_key(answer.key))
            key, schema = repr(answer.key[start:]), answer.key[:start][1:-2]
            if answer.shown_key != answer.key:
                key = f"Answer.objects{selection}.get(pk={answer.pk}).key{f'[{start}:]' if start else ''}"
            text = (
                _("To answer, call {call} in the schema {schema}.")
                if schema
                else _("To answer, call {call}.")
            )
            if job.state in FINISHED_STATES:
                text += " " + _("Then retry the job.")
            yield build_message(text, call=f"send_answer({key}, value{option})", schema=schema)


def iter_saved_work_entries(
    job: HistoryJob, answers: Sequence[Any], redact: Callable[[Any], Any], using: str
) -> Iterator[HistoryEntry]:
    """Yield timeline entries for the answers that have arrived, and for the newest steps, without their values."""
    for answer in answers:
        if answer.sent_at is not None:
            yield HistoryEntry(
                at=answer.sent_at, category="plain", title=_("Answer arrived"), detail=answer.shown_key
            )
    if job.has_steps and job.task not in (EMAIL_TASK, EMAIL_REPORT_TASK):
        effects = Effect.objects.using(using).filter(job_id=job.pk).order_by("key")
        rows = sorted(effects.values_list("created_at", "pk", "key")[:MAX_READ_STEPS])
        if len(rows) > len(shown := rows[-MAX_HISTORY_ROWS:]):
            yield HistoryEntry(at=None, category="plain", title=_("Some saved steps are not shown"))
        names = mask_step_names(
            [row[2] for row in shown], job.task, _fetch_payload(job, using), JobValueReader(redact)
        )
        for (at, *_rest), name in zip(shown, names, strict=True):
            yield HistoryEntry(at=at, category="plain", title=_("Saved a step"), detail=name)
