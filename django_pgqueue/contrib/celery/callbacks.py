"""The task that runs Celery's `link_error` callbacks after a job has failed."""

from __future__ import annotations

from typing import Any

from ... import JobContext, task
from ...compat import DEFAULT_TASK_BACKEND_ALIAS, task_backends
from ...exceptions import INTERRUPTIONS
from ...serialization import from_tagged_json
from ...tasks.registry import find_task
from .options import RETRY_ONLY_CRASHES
from .request import Request
from .result import format_task_id, rebuild_exception

ERROR_CALLBACKS_HEADER = "celery_link_error"

# Each callback uses the failed job's queue, but the declaration needs a name that QUEUES allows.
_ANY_ALLOWED_QUEUE = min(task_backends[DEFAULT_TASK_BACKEND_ALIAS].queues, default="default")


@task(takes_context=True, backoff=RETRY_ONLY_CRASHES, queue_name=_ANY_ALLOWED_QUEUE)
def run_error_callbacks(context: JobContext, failed_job_id: int | str) -> None:
    """Run the Celery error callbacks (`link_error`) of a failed job, continuing if one of them raises.

    The callbacks are read from the headers of the job that runs this task.
    """
    job: Any = context.task_result.task.get_backend().get_result(str(failed_job_id))
    request = Request(
        id=format_task_id(job.id, job.headers), task=job.task.module_path, args=job.args, kwargs=job.kwargs
    )
    error = job.errors[-1]
    callback_errors = []
    for call in from_tagged_json(context.headers[ERROR_CALLBACKS_HEADER]):
        try:
            celery_task = vars(find_task(call.pop("task")).func)["celery_task"]
            callback = celery_task.signature(**call)
            if celery_task.takes_error_details:
                callback(request, rebuild_exception(error), error.traceback)
            else:
                callback.delay(request.id)
        except INTERRUPTIONS:
            raise
        except Exception as callback_error:
            callback_errors.append(callback_error)
    if callback_errors:
        raise ExceptionGroup(
            f"The link_error callbacks of job {failed_job_id} raised exceptions", callback_errors
        )
