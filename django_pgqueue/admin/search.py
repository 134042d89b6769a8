"""Search jobs by task, unique key, arguments and error text, for the admin's job list.

No index covers these values, so the search reads the filtered jobs, newest first, until a time limit.

Arguments are compared in Python, after redaction. Preselecting rows with LIKE would be faster, but the
duration and extent of a search would then show whether the term is part of a redacted value.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cache, partial
from time import monotonic
from typing import Any

from django.db import OperationalError
from django.db.models import QuerySet, TextField, Value
from django.db.models.functions import Cast, Concat
from django.utils.text import smart_split
from psycopg.errors import QueryCanceled

from ..db.connections import atomic_with_statement_timeout
from ..db.errors import get_sqlstate
from ..models import Failure, Job
from ..models.payloads import HideSensitiveArguments
from .arguments import build_payload_text_expression, format_arguments

# One statement applies the list filters to at most this many rows, so a rare filter still makes progress.
MAX_ROWS_PER_STATEMENT = 50_000
BATCH_SIZE = 2_000
# Larger payloads are fetched one at a time, to limit the memory that a batch uses.
MAX_BATCHED_PAYLOAD_CHARS = 16_000


@dataclass(slots=True, kw_only=True)
class JobSearchResult:
    """The jobs that a search found, and where the search stopped.

    Attributes:
        job_ids: The matching jobs, newest first.
        is_complete: Whether every job that matches the list filters was searched.
        oldest_searched_id: The job ID below which an incomplete search can continue, if it made progress.
    """

    job_ids: list[int] = field(default_factory=list)
    is_complete: bool = False
    oldest_searched_id: int | None = None


class JobSearch:
    """A case-insensitive search for words in a queryset of jobs.

    As in Django's admin, a job must match every word, and a quoted phrase counts as one word. A number matches
    only as a whole, so 42 does not match 1425. Pass `include_errors=False` if the user lacks permission to view
    failures.
    """

    def __init__(
        self, jobs: QuerySet[Any], term: str, *, redact: Callable[[Any], Any], include_errors: bool
    ) -> None:
        self._jobs = jobs.order_by("-pk")
        self._term = term
        self._redact = redact
        self._include_errors = include_errors
        self._patterns_by_word = {
            word: re.compile(
                rf"(?<![0-9a-z]){word}(?![0-9a-z])" if _is_number(word) else re.escape(word.casefold())
            )
            for word in map(_remove_quotes, smart_split(term))
        }

    def run(self, *, before_id: int | None, time_limit: timedelta, max_matches: int) -> JobSearchResult:
        """Search the jobs newest first, stopping after `time_limit` or once `max_matches` are found.

        Pass `before_id` to search only jobs with a lower ID.
        """
        result = JobSearchResult()
        deadline = monotonic() + time_limit.total_seconds()
        try:
            with atomic_with_statement_timeout(self._jobs.db, time_limit):
                for oldest_searched_id, matching_ids in self._search_newest_first(before_id):
                    result.oldest_searched_id = oldest_searched_id
                    result.job_ids += matching_ids
                    if len(result.job_ids) >= max_matches or monotonic() > deadline:
                        break
                else:
                    result.is_complete = True
        except OperationalError as error:
            if get_sqlstate(error) != QueryCanceled.sqlstate:
                raise
        return result

    def _search_newest_first(self, before_id: int | None) -> Iterator[tuple[int, list[int]]]:
        """Search from the newest job. After each step, yield the ID reached and the IDs of any new matches."""
        all_ids = Job.objects.using(self._jobs.db).order_by("-pk").values_list("pk", flat=True)
        while True:
            below = {} if before_id is None else {"pk__lt": before_id}
            lowest_id = all_ids.filter(**below)[MAX_ROWS_PER_STATEMENT - 1 :].first()
            yield from self._search_id_range(self._jobs.filter(**below, pk__gte=lowest_id or 0))
            if lowest_id is None:
                return
            yield lowest_id, []  # Report progress even if the filters excluded the whole range.
            before_id = lowest_id

    def _search_id_range(self, jobs: QuerySet[Any]) -> Iterator[tuple[int, list[int]]]:
        rows = jobs.values_list(
            "pk", "task", "unique_key", build_payload_text_expression(MAX_BATCHED_PAYLOAD_CHARS)
        )
        batch = list(rows[:BATCH_SIZE])
        while batch:
            lowest_id, highest_id = batch[-1][0], batch[0][0]
            find_error_matches = cache(partial(self._find_jobs_with_matching_error, lowest_id, highest_id))
            for job_id, task, unique_key, payload_text in batch:
                arguments = format_arguments(payload_text or self._fetch_payload_text(job_id), self._redact)
                text = f"{task}\n{arguments}".casefold()
                is_match = unique_key == self._term or all(
                    pattern.search(text) or job_id in find_error_matches(word)
                    for word, pattern in self._patterns_by_word.items()
                )
                yield job_id, [job_id] if is_match else []
            batch = list(rows.filter(pk__lt=lowest_id)[:BATCH_SIZE]) if len(batch) == BATCH_SIZE else []

    def _fetch_payload_text(self, job_id: int) -> str:
        job = Job.objects.using(self._jobs.db).filter(pk=job_id)
        return (
            job.values_list(Cast(HideSensitiveArguments("payload"), TextField()), flat=True).first() or "{}"
        )

    def _find_jobs_with_matching_error(self, lowest_id: int, highest_id: int, word: str) -> set[int]:
        if not self._include_errors:
            return set()
        failures = (
            Failure.objects.using(self._jobs.db)
            .filter(job_id__gte=lowest_id, job_id__lte=highest_id)
            .alias(text=Concat("exception_class", Value(": "), "message", output_field=TextField()))
        )
        pattern = self._patterns_by_word[word].pattern
        lookup = {"text__iregex": pattern} if _is_number(word) else {"text__icontains": word}
        return set(failures.filter(**lookup).values_list("job_id", flat=True))


def _is_number(word: str) -> bool:
    return word.isascii() and word.isdigit()


def _remove_quotes(word: str) -> str:
    is_quoted = len(word) > 2 and word[0] == word[-1] and word[0] in "\"'"
    return word[1:-1] if is_quoted else word
