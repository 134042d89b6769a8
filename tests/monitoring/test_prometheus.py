"""What Prometheus is told, and that the dashboard, the alerts and the docs name nothing else."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from django_pgqueue import consumer
from django_pgqueue.constants import Verdict
from django_pgqueue.jobs import claim
from django_pgqueue.jobs.outcomes import AttemptOutcome, WriteResult
from django_pgqueue.models import Job
from django_pgqueue.monitoring import prometheus
from django_pgqueue.monitoring.overview import overview
from django_pgqueue.monitoring.prometheus import QueueMetrics, WorkerMetrics, render_metrics
from django_pgqueue.monitoring.stats import MAX_TRACKED_ATTEMPTS, StatsCollector
from tests.worker.held import claimed_from

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "reference/logs-and-metrics.md").read_text()
GUIDE = (DOCS / "howto/monitoring.md").read_text()


def read(collector: Any) -> dict[str, Metric]:
    """Return the queue's own metrics, as a scrape has them."""
    text, _ = render_metrics(collector, accept="")
    found = text_string_to_metric_families(text.decode())
    return {family.name: family for family in found if family.name.startswith("pgqueue_")}


def worker_metrics(counting: StatsCollector | None = None, *, free: int = 3) -> dict[str, Metric]:
    return read(WorkerMetrics(counting or StatsCollector(), slots=4, free=lambda: free))


def value(family: Metric, suffix: str = "", **labels: str) -> float:
    """Return one sample's value."""
    (found,) = [
        each for each in family.samples if each.name == family.name + suffix and each.labels == labels
    ]
    return found.value


def done(attempt: int, queue: str = "q", seconds: float = 0.2) -> WriteResult:
    lease = claimed_from(queue)._replace(attempt=attempt)
    return WriteResult(
        outcome=AttemptOutcome.done(lease, seconds=seconds), verdict=Verdict.ACCEPTED, state="done"
    )


# Of a worker


@pytest.mark.django_db
def test_only_rejected_completions_are_counted() -> None:
    def counts() -> tuple[float, float]:
        """Return how many there were of this kind, and in all."""
        family = worker_metrics()["pgqueue_rejections"]
        of_kind = value(family, "_total", action="complete", verdict="superseded")
        return of_kind, sum(sample.value for sample in family.samples)

    Job.objects.create(task="shop.tasks.send")
    (first,) = claim.claim(worker="A")
    Job.objects.update(lease_until="2020-01-01T00:00:00Z")
    (second,) = claim.reclaim(worker="B")
    of_kind, in_all = counts()
    assert consumer.complete(first) == "superseded"
    assert counts() == (of_kind + 1, in_all + 1)
    assert consumer.complete(second) == "accepted"
    assert counts() == (of_kind + 1, in_all + 1)


def test_a_histogram_adds_up_over_the_tasks_of_a_queue() -> None:
    counting = StatsCollector()
    counting.record_claims([claimed_from("q")._replace(task=task, waited=0.3) for task in "ab"])
    counting.record_outcomes([done(1), done(1), done(3), done(MAX_TRACKED_ATTEMPTS + 5)])
    found = worker_metrics(counting)
    assert value(found["pgqueue_wait_seconds"], "_bucket", queue="q", le="0.25") == 0
    assert value(found["pgqueue_wait_seconds"], "_bucket", queue="q", le="0.5") == 2
    assert value(found["pgqueue_wait_seconds"], "_sum", queue="q") == 0.6
    attempts = found["pgqueue_attempts_per_job"]
    assert [value(attempts, "_bucket", queue="q", le=le) for le in ("1.0", "2.0", "3.0", "9.0", "+Inf")] == [
        *(2, 2, 3, 3, 4)
    ]
    assert value(attempts, "_sum", queue="q") == 5 + MAX_TRACKED_ATTEMPTS + 5


def test_queues_and_tasks_without_end_share_one_series_and_none_goes_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(prometheus, "MAX_LABEL_SETS", 2)
    counting = StatsCollector()
    counting.record_claims([claimed_from(queue) for queue in "abcd"])
    counting.record_claims([claimed_from("d")] * 5)  # the most frequent by now
    claimed = worker_metrics(counting)["pgqueue_claimed"]
    assert {tuple(sample.labels.values()): sample.value for sample in claimed.samples} == {
        ("a", "t"): 1,
        ("b", "t"): 1,
        ("(others)", "(others)"): 7,
    }


@pytest.mark.parametrize(("free", "busy"), [(3, 1), (-2, 4), (9, 0)])
def test_jobs_that_wait_in_the_worker_take_no_slot(free: int, busy: int) -> None:
    slots = worker_metrics(free=free)["pgqueue_slots"]
    assert (value(slots, state="busy"), value(slots, state="free")) == (busy, 4 - busy)


# Of the queue


@pytest.fixture
def queue_metrics(transactional_db: None) -> dict[str, Metric]:
    """Give the metrics of a queue with an expired job and one that is due."""
    Job.objects.create(task="shop.tasks.send", queue="emails")
    claim.claim(worker="A")
    Job.objects.update(lease_until="2020-01-01T00:00:00Z")
    Job.objects.create(task="shop.tasks.send", queue="emails")
    return read(QueueMetrics(overview()))


def test_the_numbers_are_those_of_the_overview(queue_metrics: dict[str, Metric]) -> None:
    jobs = queue_metrics["pgqueue_jobs"]
    assert [value(jobs, queue="emails", state=state) for state in ("ready", "running", "blocked")] == [
        1,
        1,
        0,
    ]
    assert value(queue_metrics["pgqueue_expired_running"], queue="emails") == 1
    assert value(queue_metrics["pgqueue_ready_job_age_seconds"], queue="emails") > 0
    assert value(queue_metrics["pgqueue_queue_health"], queue="emails", health="unserved") == 1
    assert value(queue_metrics["pgqueue_problems"], severity="critical") == 1


# What names them


@pytest.fixture
def exported(queue_metrics: dict[str, Metric]) -> dict[str, tuple[str, set[str]]]:
    """Give the type and the labels of each name that a query can have."""
    counting = StatsCollector()
    counting.record_claims([claimed_from("q")])
    families = [*queue_metrics.values(), *worker_metrics(counting).values()]
    found = {}
    for family in families:
        for sample in family.samples:
            _, labels = found.get(sample.name, ("", set[str]()))
            found[sample.name] = family.type, labels | set(sample.labels)
    found["pgqueue_recent_wait_seconds"] = "gauge", {"queue", "quantile"}
    return found


def queries(node: Any) -> Iterator[str]:
    """Give the queries of a dashboard."""
    if isinstance(node, dict):
        yield from (node[key] for key in ("expr", "definition") if key in node)
        for each in node.values():
            yield from queries(each)
    elif isinstance(node, list):
        for each in node:
            yield from queries(each)


def test_the_dashboard_and_the_alerts_ask_for_what_is_exported(
    exported: dict[str, tuple[str, set[str]]],
) -> None:
    dashboard = json.loads((DOCS / "grafana.json").read_text())
    asked = [*queries(dashboard), *re.findall(r"expr: (.*)", GUIDE)]
    assert len(asked) > 20
    for query in asked:
        names = re.findall(r"pgqueue_\w+", query)
        labels = {
            *re.findall(r"(\w+)\s*=~?\s*\"", query),
            *re.findall(r"\w+", " ".join(re.findall(r"by \(([^)]*)\)", query))),
        }
        assert names, query
        for name in names:
            assert name in exported, query
            assert labels <= exported[name][1], query


def test_the_dashboard_has_no_data_source_of_somebody_s() -> None:
    text = (DOCS / "grafana.json").read_text()
    assert {*re.findall(r'"type": "prometheus",\s*"uid": "(.*?)"', text)} == {"${datasource}"}


def test_the_docs_list_every_metric_with_its_type_and_its_labels(
    exported: dict[str, tuple[str, set[str]]],
) -> None:
    of_view, of_worker = PAGE.split("## Worker metrics")
    listed = {
        name: ("gauge", {*re.findall(r"`(\w+)`", labels)})
        for name, labels in re.findall(r"^\| `(pgqueue_\w+)` \|([^|]*)\|", of_view, re.MULTILINE)
    } | {
        name: (kind, {*re.findall(r"`(\w+)`", labels)})
        for name, kind, labels in re.findall(
            r"^\| `(pgqueue_\w+)` \| (\w+) \|([^|]*)\|", of_worker, re.MULTILINE
        )
    }
    there = {
        name.removesuffix("_bucket"): (kind, labels - {"le"})
        for name, (kind, labels) in exported.items()
        if not (kind == "histogram" and name.endswith(("_sum", "_count")))
    }
    assert listed == there
