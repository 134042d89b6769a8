"""The admin hides a job's sensitive arguments, although it cannot import the job's task."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.test import Client

from django_pgqueue.admin import JobAdmin
from django_pgqueue.admin.jobs import job_list
from django_pgqueue.models import Job
from django_pgqueue.models.payloads import HideSensitiveArguments
from django_pgqueue.redaction import REDACTED, hide_sensitive_arguments
from tests.admin.helpers import get_page_text, get_row_cells
from tests.admin.paths import JOBS
from tests.admin.search import search_jobs

MakeJob = Callable[..., Job]
LARGE = "hunter2 " * 200_000


def build_payload(secret: str) -> dict[str, Any]:
    callback = {"args": [""], "kwargs": {"text": "hunter2"}, "sensitive": ["text"]}
    return {
        "args": ["grace", secret],
        "kwargs": {"body": {"text": secret}, "to": "ada@example.com"},
        "sensitive": [1, "body"],
        "secret_positions": [],
        "on_failure": {"payload": callback},
    }


@pytest.mark.parametrize("secret", ["hunter2", LARGE], ids=["small", "large"])
def test_pages_and_search_reveal_only_the_other_arguments(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch, secret: str
) -> None:
    monkeypatch.setattr(JobAdmin, "redact", lambda self, value: value)
    job = make_job(task="gone.tasks.send", payload=build_payload(secret))
    for url in (JOBS, f"{JOBS}{job.pk}/change/", f"{JOBS}{job.pk}/download/payload/"):
        page = superuser_client.get(url).content.decode()
        assert "hunter2" not in page
        assert all(text in page for text in ("grace", "ada@example.com", REDACTED))
    assert search_jobs(superuser_client, "hunter2") == []
    assert search_jobs(superuser_client, "grace ada@example.com") == [job.pk]


def test_list_stops_reading_large_payloads_at_its_time_limit(
    superuser_client: Client, make_job: MakeJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_list, "LARGE_PAYLOAD_TIME_LIMIT", timedelta(0))
    small, large = make_job(payload=build_payload("hunter2")), make_job(payload=build_payload(LARGE))
    page = superuser_client.get(JOBS)
    assert "grace" in get_row_cells(page, small)["task_summary"]
    assert "too large to list" in get_row_cells(page, large)["task_summary"]


@pytest.mark.parametrize(
    "payload",
    [
        {
            "args": [1, None, [3]],
            "kwargs": {"a": None, "b": 2, "0": 3},
            "sensitive": [0, 2, 7, -2, "a", "c", "1"],
        },
        {"args": [], "kwargs": {}, "sensitive": [0, "a", None, {}]},
        {"kwargs": {"a": 1}, "sensitive": ["a"]},
        {"args": 1, "kwargs": [2], "sensitive": [0]},
        {"args": [1], "kwargs": {"a": 1}, "sensitive": "a"},
        {"args": [1], "kwargs": {"a": 1}},
        ["sensitive"],
        "sensitive",
    ],
)
def test_sql_and_python_hide_the_same_arguments(make_job: MakeJob, payload: Any) -> None:
    make_job(payload=payload)
    hidden = Job.objects.values_list(HideSensitiveArguments("payload"), flat=True).get()
    assert hidden == hide_sensitive_arguments(payload)


def test_task_path_with_a_prefix_is_displayed_and_filtered(
    superuser_client: Client, make_job: MakeJob
) -> None:
    job, _other = make_job(task="other:shop.tasks.send"), make_job(task="shop.tasks.send")
    assert (
        search_jobs(superuser_client, "", task=job.task)
        == search_jobs(superuser_client, job.task)
        == [job.pk]
    )
    assert f"send #{job.pk}" in get_page_text(superuser_client.get(f"{JOBS}{job.pk}/change/"))


def test_sql_hides_each_jobs_own_arguments_in_one_query(make_job: MakeJob) -> None:
    call = {"args": ["a", "b"], "kwargs": {"c": "c", "d": "d"}}
    payloads = [call | {"sensitive": listed} for listed in ([0, "c"], [1, "d"], [], [0, 1, "c", "d"])]
    for payload in payloads:
        make_job(payload=payload)
    hidden = Job.objects.order_by("pk").values_list(HideSensitiveArguments("payload"), flat=True)
    assert list(hidden) == [hide_sensitive_arguments(payload) for payload in payloads]
