"""Tests for `pgqueue jobs`."""

import json
from datetime import timedelta
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.core.management.base import CommandError
from django.utils import timezone

from django_pgqueue import Limit, Rate, operations, task
from django_pgqueue.models import Effect, Event, Failure, Job, Rejection
from testproject import consumer
from tests.support.jobs import claim_one, expire_and_reclaim, new_job, row
from tests.support.known_tasks import define_task
from tests.worker.batches import run_worker

pytestmark = pytest.mark.django_db(transaction=True)


def run_command(*args: str) -> str:
    out = StringIO()
    call_command("pgqueue", "jobs", *args, stdout=out)
    return out.getvalue()


def get_error(code: int, *args: str) -> str:
    with pytest.raises(CommandError) as excinfo:
        run_command(*args)
    assert excinfo.value.returncode == code
    return str(excinfo.value)


def create_failed_job(**columns: Any) -> int:
    return new_job(state="failed", finished_at=timezone.now(), **columns)


def test_list_prints_table_and_hides_payload_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    define_task(monkeypatch)
    first = new_job(
        task="shop.tasks.send_receipt", queue="emails", payload={"args": ["secret"], "kwargs": {}}
    )
    second = new_job(task="evil\ntask")
    lines = run_command("list").splitlines()
    assert lines[0].split() == ["ID", "STATE", "ATTEMPTS", "ENQUEUED", "DUE", "QUEUE", "TASK"]
    assert [line.split()[0] for line in lines[1:]] == [str(second), str(first)]
    assert lines[1].endswith(r"evil\ntask")
    assert "secret" not in "".join(lines) + run_command("list", "--json")
    assert "secret" in run_command("list", "--payload")
    (data,) = json.loads(run_command("list", "--json", "--payload", "--limit", "1", str(first)))
    assert data["payload"]["args"] == ["secret"]


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_list_hides_sensitive_arguments_and_likely_secrets(options: tuple[str, ...]) -> None:
    callback = {"payload": {"args": [""], "kwargs": {"body": "hunter2"}, "sensitive": ["body"]}}
    kwargs = {"body": "hunter2", "password": "hunter2", "to": "ada"}
    payload = {
        "args": ["hunter2", "grace"],
        "kwargs": kwargs,
        "sensitive": [0, "body"],
        "secret_positions": [],
        "on_failure": callback,
    }
    new_job(payload=payload, headers={"token": "hunter2", "tenant": "acme"})
    output = run_command("list", "--payload", *options)
    assert "hunter2" not in output
    assert all(text in output for text in ("ada", "grace", "acme", "********"))


@pytest.mark.parametrize("name", ["other:shop.tasks.send", "shop.tasks.send", "tasks.send", "send"])
def test_task_filter_matches_a_path_with_a_prefix(name: str) -> None:
    job_id = new_job(task="other:shop.tasks.send")
    new_job(task="other:workshop.subtasks.resend")
    assert [job["id"] for job in json.loads(run_command("list", "--task", name, "--json"))] == [job_id]
    assert run_command("explain", str(job_id)).startswith(f"Job {job_id}: other:shop.tasks.send, ready")


def test_list_shows_due_time_and_cancellation_request() -> None:
    new_job(state="scheduled", run_after=timezone.now() + timedelta(days=400))
    new_job()
    run_command("cancel", str(claim_one().job_id))
    running, scheduled = run_command("list").splitlines()[1:]
    assert running.split()[1] == "cancelling"
    assert str((timezone.localtime() + timedelta(days=400)).year) in scheduled


def test_job_must_match_all_filters() -> None:
    expected = new_job(
        queue="emails", task="shop.tasks.send", enqueued_at=timezone.now() - timedelta(hours=3)
    )
    new_job(queue="emails", task="shop.tasks.send")
    new_job(queue="other", task="shop.tasks.send", enqueued_at=timezone.now() - timedelta(hours=3))
    new_job(queue="emails", task="shop.tasks.resend", enqueued_at=timezone.now() - timedelta(hours=3))
    args = ("--state", "ready,scheduled", "--queue-name", "emails,b", "--task", "send", "--older-than", "2h")
    assert [job["id"] for job in json.loads(run_command("list", "--json", *args))] == [expected]


def test_job_action_records_who_performed_it() -> None:
    job_id = create_failed_job()
    assert run_command("retry", str(job_id), "--by", "anna") == "1 job changed (1 ready)\n"
    assert Event.objects.get().actor == "anna"
    run_command("cancel", "--force", str(job_id))
    assert Event.objects.latest("pk").actor != ""


def test_command_exits_with_status_1_if_some_jobs_were_skipped() -> None:
    ready, other = new_job(), create_failed_job()
    out = StringIO()
    with pytest.raises(CommandError, match="Some jobs were not changed") as excinfo:
        call_command("pgqueue", "jobs", "retry", str(ready), str(other), "987654321", stdout=out)
    assert excinfo.value.returncode == 1
    assert out.getvalue().splitlines() == [
        "1 job changed (1 ready); 1 skipped: is ready",
        "Skipped 1 ID: not found, or excluded by a filter.",
    ]


def test_retry_by_filter_defaults_to_failed_jobs() -> None:
    """`retry --queue-name emails` must not resend emails that were sent successfully."""
    done = new_job(state="done", finished_at=timezone.now())
    failed = create_failed_job()
    assert run_command("retry", "--queue-name", "default") == "1 job changed (1 ready)\n"
    assert (row(done).state, row(failed).state) == ("done", "ready")
    assert run_command("retry", "--state", "done") == "1 job changed (1 ready)\n"


def test_retry_by_id_skips_successful_job_unless_its_state_is_given() -> None:
    done, cancelled = (
        str(new_job(state=state, finished_at=timezone.now())) for state in ("done", "cancelled")
    )
    assert "Would apply retry to 1 job:" in run_command("retry", done, cancelled, "--dry-run")
    out = StringIO()
    with pytest.raises(CommandError, match="Some jobs were not changed"):
        call_command("pgqueue", "jobs", "retry", done, cancelled, stdout=out)
    warning, summary = out.getvalue().splitlines()
    assert "1 job that already succeeded" in warning
    assert "--state done" in warning
    assert summary == "1 job changed (1 ready)"
    assert (row(int(done)).state, row(int(cancelled)).state) == ("done", "ready")
    assert run_command("retry", done, "--state", "done") == "1 job changed (1 ready)\n"


def test_action_requires_ids_filters_or_all() -> None:
    new_job()
    assert "Specify job IDs, filters" in get_error(2, "cancel")
    assert "Specify job IDs, filters" in get_error(2, "cancel", "--limit", "1")
    assert run_command("cancel", "--all") == "1 job changed (1 cancelled)\n"


def test_dry_run_lists_jobs_without_changing_them() -> None:
    job_id = new_job()
    new_job()
    output = run_command("cancel", "--all", "--dry-run", "--limit", "1").splitlines()
    assert output[0] == "Would apply cancel to 1 job:"
    assert [line.split()[0] for line in output[1:]] == ["ID", str(job_id)]
    assert Job.objects.ready().count() == 2


def test_run_now_makes_scheduled_jobs_ready() -> None:
    new_job(state="scheduled", run_after=timezone.now() + timedelta(hours=2))
    assert run_command("run-now", "--all") == "1 job changed (1 ready)\n"


def test_move_updates_job_and_warns_if_queue_has_no_worker() -> None:
    job_id = new_job(queue="slow")
    output = run_command("move", "--queue-name", "slow", "--to-queue", "receipts", "--to-priority", "-5")
    assert output.splitlines() == [
        "1 job changed (1 ready)",
        "No worker is serving queue receipts. The jobs will wait until one starts.",
    ]
    assert (row(job_id).queue, row(job_id).priority) == ("receipts", -5)
    assert run_command("move", str(job_id), "--to-priority", "5") == "1 job changed (1 ready)\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("args", "message"),
    [
        (["list", "x"], "A job ID must be a positive 64-bit integer, got 'x'"),
        (["list", "--state", "broken"], "--state must be one of scheduled, blocked, ready"),
        (
            ["list", "--older-than", "soon"],
            "--older-than must be a duration such as 90s, 15m, 2h or 3d, got 'soon'",
        ),
        (["delete", "--older-than", "30"], "30 has no unit"),
        (["retry", "--finished-within", "12"], "12 has no unit"),
        (["move", "--all"], "Specify --to-queue, --to-priority, or both."),
        (["move", "--all", "--to-priority", "101"], "--to-priority must be between -100 and 100"),
        (["move", "--all", "--to-queue", "mail*"], "no wildcards"),
        (["list", "--limit", "0"], "--limit must be between 1"),
        # An unset shell variable must not disable a filter.
        (
            ["cancel", "--queue-name", "default", "--task", ""],
            "--task must be a dotted path or its last components",
        ),
        (
            ["cancel", "--queue-name", "default", "--state", ""],
            "--state must be one of scheduled, blocked, ready",
        ),
        (
            ["cancel", "--queue-name", "default", "--older-than", ""],
            "--older-than must be a duration such as",
        ),
    ],
)
def test_invalid_argument_is_usage_error(args: list[str], message: str) -> None:
    assert message in get_error(2, *args)


def test_django_options_are_accepted_after_action() -> None:
    assert run_command("list", "--no-color", "--settings", "testproject.settings")


def test_unique_key_filter_matches_exactly() -> None:
    expected = [new_job(unique_key="order-42"), new_job(unique_key="order-42", task="shop.tasks.other")]
    new_job(unique_key="order-421"), new_job()
    assert {job["id"] for job in json.loads(run_command("list", "--json", "--unique-key", "order-42"))} == {
        *expected
    }
    assert "shop.tasks.other" in run_command("list", "--unique-key", "order-42", "--task", "other")
    assert "--unique-key" in get_error(2, "list", "--unique-key", "")


def test_header_filter_matches_numbers_and_strings() -> None:
    number, text = new_job(headers={"tenant": 42, "region": "eu"}), new_job(headers={"tenant": "42"})
    new_job(headers={"tenant": 420}), new_job(headers={"other": 42}), new_job()
    listed = json.loads(run_command("list", "--where", "tenant=42", "--json"))
    assert [job["id"] for job in listed] == [text, number]
    assert "headers" not in listed[0]
    both = json.loads(
        run_command("list", "--where", "tenant=42", "--where", "region=eu", "--json", "--payload")
    )
    assert [job["headers"] for job in both] == [{"tenant": 42, "region": "eu"}]
    for invalid in ("tenant", "=42", ""):
        assert "--where must be NAME=VALUE, such as customer_id=4" in get_error(
            2, "cancel", "--where", invalid
        )


@pytest.mark.parametrize("name", ["NaN", "-Infinity", "1e999"])
def test_header_filter_treats_non_finite_number_as_string(name: str) -> None:
    job_id = new_job(headers={"tenant": name})
    assert [job["id"] for job in json.loads(run_command("list", "--where", f"tenant={name}", "--json"))] == [
        job_id
    ]


@pytest.mark.parametrize("option", ["--where", "--task", "--queue-name", "--unique-key"])
def test_invalid_utf8_in_filter_is_usage_error(option: str) -> None:
    """Python decodes invalid UTF-8 in arguments to lone surrogates."""
    assert f"{option} must be" in get_error(2, "list", option, "a=\udcff")


def test_delete_removes_related_rows_and_skips_running_jobs() -> None:
    tenant_fields = {"headers": {"tenant": 42}}
    finished, waiting, other = (
        create_failed_job(**tenant_fields),
        new_job(**tenant_fields),
        create_failed_job(headers={"tenant": 43}),
    )
    running = new_job(priority=5, **tenant_fields)
    assert claim_one().job_id == running
    for job_id in (finished, other):
        Failure.objects.create(job_id=job_id, generation=1, kind="error", message="Ann's address is wrong")
        Effect.objects.create(job_id=job_id, key="sent", generation=1, result="to Ann")
        Event.objects.create(job_id=job_id, generation=1, kind="retried")
        Rejection.objects.create(job_id=job_id, generation=1, action="complete", verdict="superseded")
    preview = run_command("delete", "--where", "tenant=42", "--dry-run")
    assert "Would apply delete to 2 jobs" in preview and "Would skip 1 job: is running" in preview
    assert Job.objects.count() == 4
    assert "or --all for every job" in get_error(2, "delete")

    assert "Some jobs were not changed" in get_error(1, "delete", "--where", "tenant=42")
    assert set(Job.objects.values_list("pk", flat=True)) == {running, other}
    for model in (Failure, Effect, Event, Rejection):
        assert [record.job_id for record in model.objects.all()] == [other]
    assert waiting != finished
    Job.objects.filter(pk=running).update(state="cancelled", lease_until=None)
    assert run_command("delete", "--where", "tenant=42") == "1 job changed (1 deleted)\n"


def test_explain_prints_summary_then_timeline() -> None:
    job_id = new_job(task="evil\ntask")
    stale_claim = claim_one("box-1")
    consumer.complete(expire_and_reclaim(stale_claim, "box-2"))
    consumer.complete(stale_claim)
    title, outcome, cause, _, *timeline = run_command("explain", str(job_id)).splitlines()
    assert title == rf"Job {job_id}: evil\ntask, done"
    assert cause.startswith("Ran twice: the lease of generation 1 expired at ")
    assert outcome.startswith("Done at ")
    assert any(line.endswith("Claimed as generation 2  box-2") for line in timeline)
    assert len([line for line in timeline if not line.startswith(" ")]) == 6


@task(concurrency=1)
def rebuild(tenant: int) -> None: ...


@task(limit="tenant-{tenant}", concurrency=1)
def export(tenant: int) -> None: ...


@task(limit="tenant-{tenant}", rate=Rate(1, per=timedelta(hours=1)))
def notify(tenant: int) -> None: ...


@task(limit=Limit("card-gateway", concurrency=1))
def charge(tenant: int) -> None: ...


@pytest.mark.parametrize(
    ("limited", "key"),
    [
        (rebuild, f"{__name__}.rebuild"),
        (export, f"{__name__}.export:tenant-7"),
        (notify, f"{__name__}.notify:tenant-7"),
        (charge, "card-gateway"),
    ],
)
def test_explain_shows_the_key_that_overrides_a_limit(limited: Any, key: str) -> None:
    first = limited.enqueue(7)
    assert key in run_command("explain", first.id).splitlines()[1]
    run_worker()
    assert row(int(first.id)).state == "done"
    operations.set_limit(key, concurrency=0)
    second = limited.enqueue(7)
    run_worker()
    assert f"the limit {key} is set to 0" in run_command("explain", second.id)
    for result in (first, second):
        assert f"Limit key: {key}" in run_command("explain", result.id).splitlines()
    assert "Limit key" not in run_command("explain", str(new_job()))


def test_explain_shows_tracebacks_at_verbosity_2() -> None:
    job_id = new_job()
    assert "-v 2" not in run_command("explain", str(job_id))
    try:
        raise ValueError("no such order")
    except ValueError as error:
        consumer.fail(claim_one(), error)
    assert "ValueError: no such order" in run_command("explain", str(job_id))
    assert "Traceback" not in run_command("explain", str(job_id))
    assert "Traceback" in run_command("explain", str(job_id), "-v", "2")
    assert "Use -v 2 to show tracebacks" in run_command("explain", str(job_id))
    assert "-v 2" not in run_command("explain", str(job_id), "-v", "2")


def test_explain_reports_unknown_or_invalid_id() -> None:
    assert "Job 987 does not exist in database 'default'. It may have been pruned or deleted" in get_error(
        1, "explain", "987"
    )
    for invalid in ("abc", str(2**63)):
        assert f"No job in database 'default' has the ID or external ID '{invalid}'" in get_error(
            1, "explain", invalid
        )
