"""Jobs, and what is on record of each."""

from datetime import UTC, datetime

from django.db import migrations
from django.db.models import (
    CASCADE,
    BigAutoField,
    BigIntegerField,
    BooleanField,
    CharField,
    CheckConstraint,
    DateTimeField,
    DurationField,
    F,
    FloatField,
    ForeignKey,
    Index,
    IntegerField,
    JSONField,
    Q,
    SmallIntegerField,
    TextField,
    UniqueConstraint,
    Value,
)
from django.db.models.functions import Now

from ..models.fields import GinIndex, TextArrayField
from ..models.job import empty_payload
from ..models.querysets import Negated
from ._tables import EMPTY, KEY, both, stored, table, words

WAITING = ("scheduled", "blocked", "ready")
LIVE = (*WAITING, "running")
STATES = words(*LIVE, "done", "failed", "cancelled")
NO_ARGUMENTS = Value({"args": [], "kwargs": {}}, JSONField())
READABLE = (datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC))

JOB = {
    "id": BigAutoField("id", **KEY),
    "generation": BigIntegerField("generation", editable=False, **both(0)),
    "enqueued_at": DateTimeField("enqueued at", db_default=Now(), editable=False),
    "run_after": DateTimeField("run after", db_default=Now()),
    "lease_until": DateTimeField("lease until", **EMPTY),
    "started_at": DateTimeField("started at", **EMPTY),
    "last_attempted_at": DateTimeField("last attempted at", **EMPTY),
    "finished_at": DateTimeField("finished at", **EMPTY),
    "cancel_requested_at": DateTimeField("cancel requested at", **EMPTY),
    "attempts": IntegerField("attempts", **both(0)),
    "max_attempts": IntegerField("max attempts", help_text="All starts, the first included.", **both(5)),
    "priority": SmallIntegerField("priority", help_text="From -100 to 100; higher runs first.", **both(0)),
    "state": CharField("state", max_length=10, choices=STATES, **both("ready")),
    "task": CharField("task", max_length=500, help_text="Dotted path of the task."),
    "queue": CharField("queue", max_length=100, **both("default")),
    "backend": CharField("backend", max_length=100, help_text="Alias in TASKS.", **both("default")),
    "unique_key": CharField("unique key", max_length=255, **EMPTY),
    "worker_ids": TextArrayField("worker ids", default=list, db_default=Value("{}"), blank=True),
    "payload": JSONField("payload", default=empty_payload, db_default=NO_ARGUMENTS),
    "result": JSONField("result", **EMPTY),
    "cancel_forced": BooleanField("cancel forced", editable=False, **EMPTY),
    "limit_key": CharField("limit key", max_length=255, **EMPTY),
    "limit_concurrency": IntegerField("limit concurrency", **EMPTY),
    "limit_rate": FloatField("limit rate", help_text="Starts per second.", **EMPTY),
    "limit_burst": FloatField("limit burst", **EMPTY),
    "unique_until_start": BooleanField("unique until start", **EMPTY),
    "expires_at": DateTimeField("expires at", **EMPTY),
    "headers": JSONField("headers", **EMPTY),
    "progress": JSONField("progress", **EMPTY),
    "waiting": BooleanField("waiting", help_text="For its prerequisites.", **EMPTY),
    "has_dependents": BooleanField("has dependents", help_text="Other jobs wait for it.", **EMPTY),
}
PERMISSIONS = [
    ("retry_job", "Can retry job"),
    ("cancel_job", "Can cancel job"),
    ("run_now_job", "Can run job now"),
    ("reschedule_job", "Can reschedule job"),
    ("move_job", "Can move job to another queue or priority"),
    ("take_away_job", "Can take job away"),
]
INDEXES = [
    Index("queue", Negated("priority"), "id", name="pgqueue_job_ready", condition=Q(state="ready")),
    Index("run_after", "id", name="pgqueue_job_scheduled", condition=Q(state="scheduled")),
    Index("id", name="pgqueue_job_running", condition=Q(state="running")),
    Index(
        *("limit_key", Negated("priority"), "id"),
        name="pgqueue_job_blocked",
        condition=Q(state="blocked", waiting__isnull=True, limit_key__isnull=False),
    ),
    Index("id", name="pgqueue_job_waiting", condition=Q(state="blocked", waiting__isnull=False)),
    Index(
        "limit_key",
        name="pgqueue_job_limited",
        condition=Q(limit_key__isnull=False, state__in=("ready", "running")),
    ),
    Index(
        *("expires_at", "id"),
        name="pgqueue_job_expires",
        condition=Q(expires_at__isnull=False, state__in=WAITING),
    ),
    GinIndex(
        fields=["headers"],
        name="pgqueue_job_headers",
        opclasses=["jsonb_path_ops"],
        condition=Q(headers__isnull=False),
    ),
]
CONSTRAINTS = [
    UniqueConstraint(
        fields=["task", "unique_key"],
        name="pgqueue_job_unique_key",
        condition=Q(unique_key__isnull=False, state__in=LIVE)
        & (Q(unique_until_start__isnull=True) | Q(started_at__isnull=True)),
    ),
    CheckConstraint(
        name="pgqueue_job_blocked_why",
        condition=~Q(state="blocked") | Q(limit_key__isnull=False) | Q(waiting__isnull=False),
    ),
    CheckConstraint(name="pgqueue_job_state", condition=Q(state__in=[state for state, _ in STATES])),
    CheckConstraint(name="pgqueue_job_priority", condition=Q(priority__range=(-100, 100))),
    CheckConstraint(
        name="pgqueue_job_lease",
        condition=(Q(state="running") & Q(lease_until__isnull=False))
        | (~Q(state="running") & Q(lease_until__isnull=True)),
    ),
    CheckConstraint(
        name="pgqueue_job_counters", condition=Q(generation__gte=0, attempts__gte=0, max_attempts__gte=1)
    ),
    CheckConstraint(
        name="pgqueue_job_times", condition=Q(enqueued_at__range=READABLE, run_after__range=READABLE)
    ),
    CheckConstraint(
        name="pgqueue_job_attempts_left",
        condition=~Q(state__in=WAITING) | Q(attempts__lt=F("max_attempts")),
    ),
]

FAILURE = {
    "id": BigAutoField("id", **KEY),
    "job": ForeignKey("django_pgqueue.job", CASCADE, verbose_name="job", related_name="failures"),
    "generation": BigIntegerField("generation"),
    "claimed_at": DateTimeField("claimed at", **EMPTY),
    "at": DateTimeField("at", db_default=Now()),
    "kind": CharField(
        "kind",
        max_length=20,
        choices=words("error", "lease_expired", "timeout", "crashed", "cancelled", "prerequisite"),
    ),
    "task": CharField("task", max_length=500, blank=True, **both("")),
    "worker": TextField("worker", blank=True),
    "exception_class": TextField("exception class", blank=True),
    "message": TextField("message", blank=True),
    "traceback": TextField("traceback", blank=True),
}

EFFECT = {
    "id": BigAutoField("id", **KEY),
    "job": ForeignKey("django_pgqueue.job", CASCADE, verbose_name="job", related_name="effects"),
    "generation": BigIntegerField("generation"),
    "at": DateTimeField("at", db_default=Now()),
    "key": CharField("key", max_length=200),
    "result": JSONField("result", **EMPTY),
}

EVENT = {
    "id": BigAutoField("id", **KEY),
    "job_id": BigIntegerField("job id"),
    "generation": BigIntegerField("generation"),
    "at": DateTimeField("at", db_default=Now()),
    "what": CharField(
        "what",
        max_length=20,
        choices=words(
            *("released", "snoozed", "conflict", "unknown_task", "retried", "run_now", "cancel_requested"),
            *("rescheduled", "changed", "replaced", "taken_away", "expired"),
            cancel_requested="cancellation requested",
        ),
    ),
    "by": TextField("by", blank=True),
    "note": TextField("note", blank=True),
}

REJECTION = {
    "id": BigAutoField("id", **KEY),
    "job_id": BigIntegerField("job id", db_index=True),
    "generation": BigIntegerField("generation"),
    "current_generation": BigIntegerField("current generation", **EMPTY),
    "claimed_at": DateTimeField("claimed at", **EMPTY),
    "seen_claimed_at": DateTimeField("seen claimed at", **EMPTY),
    "at": DateTimeField("at", db_default=Now()),
    "seen_lease_until": DateTimeField("seen lease until", **EMPTY),
    "late_by": DurationField("late by", **EMPTY),
    "action": CharField(
        "action", max_length=20, choices=words("complete", "fail", "release", "renew", "fence", "effect")
    ),
    "verdict": CharField(
        "verdict",
        max_length=20,
        choices=words("accepted", "already_accepted", "superseded", "expired", "not_running", "missing"),
    ),
    "seen_state": CharField("seen state", max_length=10, choices=STATES, blank=True),
    "worker": TextField("worker", blank=True),
}


class Migration(migrations.Migration):
    initial = True

    dependencies = []

    operations = [
        table("job", "jobs", JOB, permissions=PERMISSIONS, indexes=INDEXES, constraints=CONSTRAINTS),
        table("failure", "failures", FAILURE),
        table(
            *("effect", "effects", EFFECT),
            constraints=[UniqueConstraint(fields=["job", "key"], name="pgqueue_effect_key")],
        ),
        table(
            *("event", "events", EVENT), indexes=[Index(fields=["job_id", "id"], name="pgqueue_event_job")]
        ),
        table("rejection", "rejections", REJECTION),
        # Every row is updated a few times. Room for that on its page makes heartbeats HOT updates, which write no
        # index; and vacuum follows the number of changed rows, not the size of the history.
        stored(
            "job",
            "fillfactor = 75",
            *("autovacuum_vacuum_scale_factor = 0", "autovacuum_vacuum_threshold = 20000"),
            *("autovacuum_analyze_scale_factor = 0", "autovacuum_analyze_threshold = 50000"),
        ),
        *(stored(name) for name in ("failure", "effect", "event", "rejection")),
    ]
