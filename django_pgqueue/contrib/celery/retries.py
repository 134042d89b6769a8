"""Insert a message's job. A retry with unchanged arguments inherits the idempotency key, `once()` values and answers.

The new job holds them itself, because the earlier job can be pruned before the retry is due.
"""

import json
import pickle
from typing import Any

from django.db import transaction

from ...constants import CELERY_MESSAGE_ARGUMENT, EXTERNAL_ATTEMPT_HEADER, EXTERNAL_ID_HEADER
from ...current_job import suppress_errors
from ...jobs.amend import pass_on_saved_work
from ...jobs.enqueue import enqueue
from ...jobs.enqueue_request import EnqueueRequest
from ...jobs.idempotency import inherit_job_key
from ...jobs.running.fingerprints import omit_shared_defaults, take_fingerprint
from . import internals
from .arguments import bind_arguments
from .conf import get_backend
from .fencing import CURRENT_ATTEMPT
from .messages import decode_message, open_message
lazy from .attempt import CeleryAttempt


def insert_job(request: EnqueueRequest, using: str) -> None:
    """Insert a job in the current transaction, if there is one."""
    attempt, notify = CURRENT_ATTEMPT.get(), get_backend().conf.listen
    if attempt is None or attempt.context.database != using or not _is_unchanged_retry(request, attempt):
        enqueue(request, notify=notify, using=using)
        return
    request = request._replace(payload=inherit_job_key(request.payload, attempt.context.claimed_job.lease))
    with transaction.atomic(using=using, savepoint=False):
        job = enqueue(request, notify=notify, using=using)
        pass_on_saved_work(attempt.context.job_id, job.job_id, using=using)


def _is_unchanged_retry(request: EnqueueRequest, attempt: CeleryAttempt) -> bool:
    lease, own = attempt.context.claimed_job.lease, attempt.context.headers
    headers = json.loads(request.headers or "{}")
    if (
        request.task == lease.task
        and headers[EXTERNAL_ID_HEADER] == own.get(EXTERNAL_ID_HEADER)
        and headers.get(EXTERNAL_ATTEMPT_HEADER, 1) > own.get(EXTERNAL_ATTEMPT_HEADER, 1)
    ):
        with suppress_errors(Exception):  # A message that cannot be read fails its own job.
            # Compare the stored arguments of the job and of its retry, because the task may have mutated its own.
            old, new = (_load_arguments(each.payload, attempt.celery_task) for each in (lease, request))
            old, new = omit_shared_defaults(old, new)
            if (fingerprint := take_fingerprint(old)) is not None:
                return fingerprint == take_fingerprint(new)
            return pickle.dumps(old) == pickle.dumps(new) or old == new  # Only pickle can send other objects.
    return False


def _load_arguments(payload: str, celery_task: Any) -> object:
    message = decode_message(json.loads(payload)["kwargs"][CELERY_MESSAGE_ARGUMENT])
    accept = internals.get_accepted_content_types(celery_task.app)
    args, kwargs, _ = open_message(message, accept=accept).payload
    return bind_arguments(celery_task, args, kwargs)
