"""The types of the rows that the admin displays: each model, with the attributes that its admin adds.

Django passes a column only a model instance, so everything that a column shows must be on that instance. These
classes exist only for type checkers, because Django would register a real subclass as another model.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime
    from typing import Any

    from ..models import Failure, Job, LimitState, Queue, Schedule
    from ..monitoring.counts import CappedCount
    from ..monitoring.limits import LimitStatus
    from ..monitoring.queue_health import QueueOverview
    from ..monitoring.stalls import StalledConcurrencyLimit
    from ..monitoring.workers import WorkerWithAge
    from ..operations.schedules import ScheduleStatus

    class Row:
        """A row from `ReadOnlyAdmin.get_queryset()`."""

        clock: datetime

    class HistoryRecordRow(Row):
        """A failure or rejection from `JobHistoryRecordAdmin.get_queryset()`."""

        job_id: int
        created_at: datetime
        has_job: bool

    class FailureRow(Failure):
        """A failure from `FailureAdmin.annotate_changelist_queryset()`."""

        message_start: str

    class JobRow(Row, Job):
        """A job from `JobAdmin.get_queryset()`."""

        shown_state: str
        external_attempt: object  # A header, which can have any JSON value.
        last_worker: str | None
        has_worker: bool
        has_live_worker: bool
        is_queue_paused: bool
        answer_deadline: datetime | None
        redact: Callable[[Any], Any]  # Only on the job's page, whose fields need it to mask the keys.
        # Only in the change list, from `JobAdmin.annotate_changelist_queryset()`:
        payload_text: str | None
        last_error: dict[str, str] | None  # Absent unless the user can view failures.
        postponement_error: str | None  # Absent unless the user can view events.
        rejected_completions: int  # Absent unless the user can view rejections.
        arguments_text: str  # Set by `JobChangeList.get_results()`.
        shown_limit_key: str  # Likewise, if the job is blocked.

    class LimitRow(Row, LimitState):
        """A limit from `_attach_status_to_limits()`."""

        shown_key: str
        status: LimitStatus
        is_overridden: bool
        stall: StalledConcurrencyLimit | None
        active: CappedCount
        blocked: CappedCount

    class QueueRow(Queue):
        """A queue from `build_queue()`."""

        overview: QueueOverview

    class ScheduleRow(Schedule):
        """A schedule from `attach_status_to_schedules()`."""

        status: ScheduleStatus
        has_redacted_arguments: bool  # Set by `ScheduleAdmin.get_object()`.

    class WorkerRow(Row, WorkerWithAge):
        """A worker from `WorkerAdmin.get_queryset()`."""
