"""Search jobs by task, unique key, arguments, headers and error text, for the admin's job list.

No index covers these values, so the search reads the filtered jobs, newest first, until a time limit.

Arguments are compared in Python, after redaction. Preselecting rows with LIKE would be faster, but the
duration and extent of a search would then show whether the term is part of a redacted value.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from functools import lru_cache
from time import monotonic
from typing import Any

from django.db import OperationalError
from django.db.models import Q, QuerySet, TextField, Value
from django.db.models.functions import Concat
from django.utils.text import smart_split
from psycopg.errors import QueryCanceled

from ...constants import parse_row_id
from ...db.connections import atomic_with_statement_timeout
from ...db.errors import get_sqlstate
from ...models import Failure, Job
from ...monitoring.arguments import (
    JobValueReader,
    NameValueFilter,
    NameValueMatcher,
    StoredJob,
    iter_stored_jobs,
)
from ...redaction import REDACTED
from ..arguments import format_arguments

# One statement applies the list filters to at most this many rows, so a rare filter still makes progress.
MAX_ROWS_PER_STATEMENT = 50_000
# A URL is not a filter, because a name has no colon, slash or question mark. Nor is Base64 text with its padding.
NAME_RE = re.compile(r"[\w.-]+")
NAME_EQUALS_RE = re.compile(rf"{NAME_RE.pattern}=")
NAME_VALUE_RE = re.compile(rf"{NAME_RE.pattern}=(?!=*$)")


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchTerms:
    """The parts of the text in the search box. A job must match all of them.

    Attributes:
        filters: The terms of the form `name=value`.
        workflow_ids: The IDs in the terms of the form `workflow=ID`, which are not among the filters.
        words: The other terms. As in Django's admin, a quoted phrase counts as one word.
        identifier: The whole text. A job with this key or external ID matches, whatever the other parts say.
    """

    filters: tuple[NameValueFilter, ...]
    workflow_ids: tuple[int, ...]
    words: tuple[str, ...]
    identifier: str

    @classmethod
    def parse(cls, text: str) -> SearchTerms:
        """Split the text into filters and words."""
        terms: list[str] = []
        for term in smart_split(text):
            # As separate words, the halves of `customer_id =4` would also match customer 42.
            if terms and (
                NAME_RE.fullmatch(terms[-1]) and term[0] == "=" or NAME_EQUALS_RE.fullmatch(terms[-1])
            ):
                terms[-1] += term
            else:
                terms.append(term)
        # The list separates arguments with commas, and operators copy them from there.
        pairs = [term.removesuffix(",") for term in terms if NAME_VALUE_RE.match(term)]
        ids = {pair: parse_row_id(re.sub("^workflow=#?", "", pair)) for pair in pairs}
        return cls(
            filters=tuple(NameValueFilter.parse(pair) for pair in pairs if ids[pair] is None),
            workflow_ids=tuple(pk for pk in ids.values() if pk is not None),
            words=tuple(_remove_quotes(term) for term in terms if not NAME_VALUE_RE.match(term)),
            identifier=_remove_quotes(text),
        )


@dataclass(slots=True, kw_only=True)
class JobSearchResult:
    """The jobs that a search found, and where the search stopped.

    Attributes:
        job_ids: The matching jobs, newest first.
        is_complete: Whether every job that matches the list filters was searched.
        oldest_searched_id: The job ID below which an incomplete search can continue, if it made progress.
        unnamed: The number of jobs, by task, that may match a `name=value` filter with an unnamed argument.
    """

    job_ids: list[int] = field(default_factory=list)
    is_complete: bool = False
    oldest_searched_id: int | None = None
    unnamed: Counter[str] = field(default_factory=Counter)


class JobSearch:
    """A search for `SearchTerms` in a queryset of jobs.

    Words ignore case. A number matches only as a whole, so 42 does not match 1425. Only the failures that match
    `visible_failures` are searched.
    """

    def __init__(
        self, jobs: QuerySet[Any], term: str, *, redact: Callable[[Any], Any], visible_failures: Q
    ) -> None:
        self._jobs = jobs
        self._terms = SearchTerms.parse(term)
        self._reader = JobValueReader(redact)
        self._matcher = NameValueMatcher(self._terms.filters, self._reader)
        self._visible_failures = visible_failures
        self._patterns_by_word = {word: _build_pattern(word) for word in self._terms.words}
        self._find_error_matches = lru_cache(len(self._terms.words))(self._find_jobs_with_matching_error)

    def run(self, *, before_id: int | None, time_limit: timedelta, max_matches: int) -> JobSearchResult:
        """Search the jobs newest first, stopping after `time_limit` or once `max_matches` are found.

        Pass `before_id` to search only jobs with a lower ID.
        """
        result = JobSearchResult(unnamed=self._matcher.unnamed)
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
            for job, batch_ids in iter_stored_jobs(self._jobs.filter(**below, pk__gte=lowest_id or 0)):
                is_match = job.unique_key == self._terms.identifier or (
                    self._has_words(job, batch_ids) and (not self._terms.filters or self._matcher.select(job))
                )
                yield job.pk, [job.pk] if is_match else []
            if lowest_id is None:
                return
            yield lowest_id, []  # Report progress even if the filters excluded the whole range.
            before_id = lowest_id

    def _has_words(self, job: StoredJob, batch_ids: range) -> bool:
        if not self._terms.words:
            return True
        arguments = format_arguments(job.task, job.payload, self._reader).replace(REDACTED, "\n")
        text = f"{job.task}\n{arguments}".casefold()
        return all(
            pattern.search(text) or job.pk in self._find_error_matches(batch_ids, word)
            for word, pattern in self._patterns_by_word.items()
        )

    def _find_jobs_with_matching_error(self, job_ids: range, word: str) -> set[int]:
        failures = (
            Failure.objects.using(self._jobs.db)
            .filter(self._visible_failures, job_id__gte=job_ids[0], job_id__lte=job_ids[-1])
            .alias(text=Concat("exception_class", Value(": "), "message", output_field=TextField()))
        )
        pattern = self._patterns_by_word[word].pattern
        lookup = {"text__iregex": pattern} if _is_whole_word(word) else {"text__icontains": word}
        return set(failures.filter(**lookup).values_list("job_id", flat=True))


def _build_pattern(word: str) -> re.Pattern[str]:
    text = re.escape(word.casefold())
    if NAME_VALUE_RE.match(word):
        return re.compile(rf"(?<!\w){text}(?!\w)")
    return re.compile(rf"(?<![0-9a-z]){text}(?![0-9a-z])" if _is_whole_word(word) else text)


def _is_whole_word(word: str) -> bool:
    """Return whether the word is a number, or a quoted `name=value`, which must not match a longer one."""
    return (word.isascii() and word.isdigit()) or bool(NAME_VALUE_RE.match(word))


def _remove_quotes(word: str) -> str:
    is_quoted = len(word) > 2 and word[0] == word[-1] and word[0] in "\"'"
    return word[1:-1] if is_quoted else word
