"""Mask the unique keys and limit keys that may reveal a hidden argument, for the admin, the commands and the log.

Stored keys never change. A key is shown only if visible values account for it. Otherwise it is masked, as in
`shop.tasks.sync:shop-********3f9a0c71d2e4`. The digest tells such keys apart, and `unmask_limit_key()` finds the key
again. It is salted with SECRET_KEY, so that nobody can test guesses against it.
"""

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Any

from django.db.models import Func, TextField, Value
from django.db.models.functions import Concat
from django.tasks.exceptions import InvalidTask
from django.utils.crypto import salted_hmac

from ..compat import Task
from ..db.sql import fetch_all
from ..models import Job, LimitState
from ..models.payloads import build_payload_text_expression
from ..policies.limits import ACTIVE_JOB_KEY, BLOCKED_JOB_KEY
from ..redaction import REDACTED, is_secret, redact_secrets
from ..serialization import parse_json_for_display
from ..tasks.arguments import (
    KeyRule,
    build_unique_or_limit_key,
    get_fixed_texts,
    get_placeholder_names,
    may_produce_key,
)
from ..tasks.limits import Limit, get_shared_limits
from ..tasks.options import get_extra_options
from ..tasks.parameter_names import get_parameters
from ..tasks.registry import discover_tasks, find_imported_task, get_task_provider
from ..tasks.tenants import get_schema_prefix
from .arguments import MAX_BATCHED_PAYLOAD_CHARS, JobValueReader

DIGEST_CHARS = 12
_MASKED_KEY_RE = re.compile(rf"(.*){re.escape(REDACTED)}([0-9a-f]{{{DIGEST_CHARS}}})", re.DOTALL)
# The keys of one call share this much text. A job whose payload exceeds its share is treated as missing.
MAX_READ_CHARS = 4_000_000

# Find one job for each limit key, through pgqueue_job_blocked, pgqueue_job_limited or the limit's row. Takes no locks.
# The scheduled jobs are read at most once, and only if that fails. `id + 0` avoids a walk of the primary key.
# The last column is true if an override has created the row, and neither a job nor `spend()` has used it.
JOBS_OF_LIMITS = f"""
    WITH delayed AS MATERIALIZED (
        SELECT limit_key, min(id + 0) AS id FROM django_pgqueue_job
        WHERE state = 'scheduled' AND limit_key = ANY (%(keys)s::text[]) GROUP BY limit_key)
    SELECT k.key, COALESCE(
        (SELECT j.id FROM django_pgqueue_job AS j WHERE {BLOCKED_JOB_KEY} = k.key ORDER BY (-j.priority), j.id LIMIT 1),
        (SELECT min(j.id + 0) FROM django_pgqueue_job AS j WHERE {ACTIVE_JOB_KEY} = k.key),
        (SELECT NULLIF(l.job_id, 0) FROM django_pgqueue_limitstate AS l WHERE l.key = k.key),
        (SELECT id FROM delayed WHERE limit_key = k.key)
    ), (SELECT l.set_at IS NOT NULL AND l.job_id IS NULL AND l.rate IS NULL
        FROM django_pgqueue_limitstate AS l WHERE l.key = k.key)
    FROM unnest(%(keys)s::text[]) AS k (key)
"""


def mask_limit_keys(
    keys: Sequence[str], *, using: str, redact: Callable[[Any], Any] = redact_secrets
) -> list[str]:
    """Return each limit key as operators may see it."""
    rows = fetch_all(JOBS_OF_LIMITS, {"keys": list(keys)}, using) if keys else []
    job_ids = {key: job_id for key, job_id, _is_typed in rows}
    typed = {key for key, job_id, is_typed in rows if is_typed and job_id is None}
    return mask_job_keys([(job_ids[key], key) for key in keys], using=using, redact=redact, typed=typed)


def mask_job_keys(
    keys: Sequence[tuple[int | None, str]],
    *,
    using: str,
    redact: Callable[[Any], Any] = redact_secrets,
    typed: Collection[str] = (),
) -> list[str]:
    """Return each key as operators may see it. `keys` has pairs of a job's ID and its unique key or limit key."""
    if not keys:
        return []
    payload = build_payload_text_expression(max(MAX_READ_CHARS // len(keys), MAX_BATCHED_PAYLOAD_CHARS))
    rows = Job.objects.using(using).filter(pk__in=[pk for pk, _key in keys if pk]).annotate(text=payload)
    jobs = {
        job.pk: job for job in rows.values_list("pk", "task", "unique_key", "limit_key", "text", named=True)
    }
    reader = JobValueReader(redact)
    return [
        mask_key(key, job.task, job.text, reader, is_unique=key == job.unique_key)
        if (job := jobs.get(job_id or 0)) and key in (job.unique_key, job.limit_key)
        else mask_key(key, None, None, reader, is_unused=job_id is None, is_typed=key in typed)
        for job_id, key in keys
    ]


def mask_key(
    key: str,
    path: str | None,
    payload: str | None,
    reader: JobValueReader,
    *,
    is_unique: bool = False,
    is_unused: bool = False,
    is_typed: bool = False,
) -> str:
    """Return the key or its mask. `path` and `payload` belong to a job that has the key, if one was found.

    A key `is_unused` if no worker has seen it and no job waits with it. It `is_typed` if only an override has it.
    """
    discover_tasks()
    task = reader.find_task(path) if path else find_imported_task(key.partition(":")[0])
    if path is None and (task or get_task_provider(key)):
        path = key.partition(":")[0] if task else key
    if key == path:
        return key
    rules = [
        (prefix, rule)
        for prefix, rule in _iter_key_rules(key, path, task, is_unique)
        if key.startswith(prefix) and may_produce_key(get_fixed_texts(rule), key.removeprefix(prefix))
    ]
    templates = [(prefix, rule) for prefix, rule in rules if isinstance(rule, str)]
    names = [name for _prefix, template in templates for name in get_placeholder_names(template)]
    if redact_secrets(key) != key or any(map(is_secret, names)):
        is_shown = False
    elif is_typed or (is_unused and rules == templates):
        functions = [rule for _prefix, rule in rules if callable(rule)]
        paths = [each for each, limit in get_shared_limits().items() if limit.key in functions]
        is_shown = not any(
            get_extra_options(each).sensitive_arguments
            or (not templates and any(map(is_secret, get_parameters(each))))
            for each in filter(None, [task, *map(find_imported_task, paths)])
        )
    elif path is None or payload is None:
        # No job is left to compare the key with. Trust only a template, and only if it formatted no dictionary.
        is_shown = bool(templates) and "{" not in key
    else:
        is_shown = _is_built_from_visible_arguments(key, templates, task, path, payload, reader)
    if is_shown:
        return key
    starts = ["", f"{path}:", *(prefix + get_fixed_texts(rule)[0] for prefix, rule in rules)]
    start = max((text for text in starts if key.startswith(text) and redact_secrets(text) == text), key=len)
    return start + build_key_mask(key)


def _iter_key_rules(
    key: str, path: str | None, task: Task | None, is_unique: bool
) -> Iterator[tuple[str, KeyRule]]:
    """Yield the declared rules that may have built a key, each after the text that precedes its result."""
    options = task and get_extra_options(task)
    if is_unique:
        if options and options.unique_key is not None:
            yield get_schema_prefix(key), options.unique_key
        return
    yield from ((limit.prefix, limit.key) for limit in get_shared_limits().values())
    if options and options.limit is not None and not isinstance(options.limit, Limit):
        yield f"{path}:", options.limit


def _is_built_from_visible_arguments(
    key: str,
    templates: Sequence[tuple[str, str]],
    task: Task | None,
    path: str,
    payload: str,
    reader: JobValueReader,
) -> bool:
    """Return whether the job hides no argument, or a template gives the same key with the masked arguments."""
    try:
        shown, stored = (
            _get_call(read(payload, task=path)) for read in (reader.read, reader.read_unredacted)
        )
        if shown == stored and REDACTED not in str(shown):
            return True
    except RecursionError:
        return False
    for prefix, template in templates:
        with suppress(InvalidTask, TypeError):
            if task and key == f"{prefix}{build_unique_or_limit_key(template, task, *shown)}":
                return True
    return False


def _get_call(payload: Any) -> tuple[Any, Any]:
    """Return the arguments and keyword arguments. Raw SQL or a project's redact() can produce any JSON value."""
    return (
        (payload.get("args", []), payload.get("kwargs", {})) if isinstance(payload, dict) else (payload, {})
    )


def mask_step_names(
    names: Sequence[str], path: str, payload: str | None, reader: JobValueReader
) -> list[str]:
    """Return each name that a job has passed to `once()`, or its mask if it may contain a hidden argument."""
    hidden = {""}  # Every name contains this, so all are masked if the arguments are unknown.
    with suppress(RecursionError):
        if payload is not None:
            stored = set(_iter_texts(_get_call(parse_json_for_display(payload))))
            shown = set(_iter_texts(_get_call(reader.read(payload, task=path))))
            # An integration has stored only a mask for an argument that is inside its message.
            hidden = hidden if REDACTED in stored else stored - shown - {"", "none"}
    return [
        build_key_mask(name)
        if redact_secrets(name) != name or any(map(name.lower().__contains__, hidden))
        else name
        for name in names
    ]


def _iter_texts(value: Any) -> Iterator[str]:
    if isinstance(value, dict | list | tuple):
        for item in value.items() if isinstance(value, dict) else value:
            yield from _iter_texts(item)
    else:
        yield str(value).lower()


def build_key_mask(key: str) -> str:
    """Return the text in which the key ends when it is masked."""
    return REDACTED + sha256(f"{_get_salt()}{key}".encode()).hexdigest()[:DIGEST_CHARS]


def _get_salt() -> str:
    return salted_hmac("django_pgqueue.keys", "", algorithm="sha256").hexdigest()


def unmask_limit_key(text: str, *, using: str) -> str:
    """Return the limit key that a masked key stands for. Any other text is returned unchanged.

    Raise ValueError if no limit or job has that key.
    """
    if not (match := _MASKED_KEY_RE.fullmatch(text)):
        return text
    template = f"left(encode(sha256(convert_to(%(expressions)s, 'UTF8')), 'hex'), {DIGEST_CHARS})"
    # The jobs are scanned only for a limit that has no row.
    for model, column in ((LimitState, "key"), (Job, "limit_key")):
        digest = Func(Concat(Value(_get_salt()), column), template=template, output_field=TextField())
        rows = model._default_manager.using(using).filter(**{f"{column}__startswith": match[1]})
        for key in rows.alias(digest=digest).filter(digest=match[2]).values_list(column, flat=True)[:1]:
            return str(key)
    raise ValueError(f"No limit or job has the masked key {text!r}. Copy it from pgqueue jobs explain.")
