"""Tests for the Prometheus metrics and their use in the dashboard, alerts and documentation."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from django_pgqueue.constants import Verdict
from django_pgqueue.jobs import claim, reclaim
from django_pgqueue.jobs.outcomes import AttemptOutcome, OutcomeSaveResult
from django_pgqueue.models import Job
from django_pgqueue.monitoring.exporters import prometheus
from django_pgqueue.monitoring.exporters.prometheus import (
    MultiDatabaseMetrics,
    QueueMetrics,
    WorkerMetrics,
    render_metrics,
)
from django_pgqueue.monitoring.overview import overview
from django_pgqueue.monitoring.stats import MAX_TRACKED_ATTEMPTS, StatsCollector
from testproject import consumer
from tests.worker.factories import make_lease_for_queue

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "reference/logs-and-metrics.md").read_text()
ALERT_RULES = (DOCS / "alerts.yml").read_text()


def scrape(collector: Any) -> dict[str, Metric]:
    """Scrape the collector and return the `pgqueue_` metric families by name."""
    text, _ = render_metrics(collector, accept="")
    found = text_string_to_metric_families(text.decode())
    return {family.name: family for family in found if family.name.startswith("pgqueue_")}


def worker_metrics(collector: StatsCollector | None = None, *, free: int = 3) -> dict[str, Metric]:
    return scrape(WorkerMetrics(collector or StatsCollector(), slots=4, free=lambda: free))


def get_sample_value(family: Metric, suffix: str = "", **labels: str) -> float:
    """Return one sample's value."""
    (found,) = [
        each for each in family.samples if each.name == family.name + suffix and each.labels == labels
    ]
    return found.value


def make_done_result(attempt: int, queue: str = "q", seconds: float = 0.2) -> OutcomeSaveResult:
    lease = make_lease_for_queue(queue)._replace(attempt=attempt)
    return OutcomeSaveResult(
        outcome=AttemptOutcome.done(lease, seconds=seconds), verdict=Verdict.ACCEPTED, state="done"
    )


# Worker metrics


@pytest.mark.django_db
def test_rejections_metric_counts_rejected_completions_but_not_accepted_ones() -> None:
    def counts() -> tuple[float, float]:
        """Return the number of superseded completions and the total number of rejections."""
        family = worker_metrics()["pgqueue_rejections"]
        superseded = get_sample_value(family, "_total", action="complete", verdict="superseded")
        return superseded, sum(sample.value for sample in family.samples)

    Job.objects.create(task="shop.tasks.send")
    (first,) = claim.claim(worker="A")
    Job.objects.update(lease_until="2020-01-01T00:00:00Z")
    (second,) = reclaim.reclaim(worker="B")
    superseded, total = counts()
    assert consumer.complete(first) == "superseded"
    assert counts() == (superseded + 1, total + 1)
    assert consumer.complete(second) == "accepted"
    assert counts() == (superseded + 1, total + 1)


def test_queue_histogram_combines_all_tasks_in_the_queue() -> None:
    collector = StatsCollector()
    collector.record_claims([make_lease_for_queue("q")._replace(task=task, waited=0.3) for task in "ab"])
    collector.record_outcomes(
        [
            make_done_result(1),
            make_done_result(1),
            make_done_result(3),
            make_done_result(MAX_TRACKED_ATTEMPTS + 5),
        ]
    )
    found = worker_metrics(collector)
    assert get_sample_value(found["pgqueue_wait_seconds"], "_bucket", queue="q", le="0.25") == 0
    assert get_sample_value(found["pgqueue_wait_seconds"], "_bucket", queue="q", le="0.5") == 2
    assert get_sample_value(found["pgqueue_wait_seconds"], "_sum", queue="q") == 0.6
    attempts = found["pgqueue_attempts_per_job"]
    assert [
        get_sample_value(attempts, "_bucket", queue="q", le=le) for le in ("1.0", "2.0", "3.0", "9.0", "+Inf")
    ] == [2, 2, 3, 3, 4]
    assert get_sample_value(attempts, "_sum", queue="q") == 5 + MAX_TRACKED_ATTEMPTS + 5


def test_metric_labels_beyond_the_maximum_are_grouped_as_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(prometheus, "MAX_LABEL_SETS", 2)
    collector = StatsCollector()
    collector.record_claims([make_lease_for_queue(queue) for queue in "abcd"])
    collector.record_claims([make_lease_for_queue("d")] * 5)  # the most frequent by now
    claimed = worker_metrics(collector)["pgqueue_claimed"]
    assert {tuple(sample.labels.values()): sample.value for sample in claimed.samples} == {
        ("a", "t"): 1,
        ("b", "t"): 1,
        ("(others)", "(others)"): 7,
    }


@pytest.mark.parametrize(("free", "busy"), [(3, 1), (-2, 4), (9, 0)])
def test_prefetched_jobs_do_not_count_as_busy_slots(free: int, busy: int) -> None:
    slots = worker_metrics(free=free)["pgqueue_slots"]
    assert (get_sample_value(slots, state="busy"), get_sample_value(slots, state="free")) == (busy, 4 - busy)


# Queue metrics


@pytest.fixture
def queue_metrics(transactional_db: None) -> dict[str, Metric]:
    """Return the metrics of a queue with one expired lease and one ready job."""
    Job.objects.create(task="shop.tasks.send", queue="emails")
    claim.claim(worker="A")
    Job.objects.update(lease_until="2020-01-01T00:00:00Z")
    Job.objects.create(task="shop.tasks.send", queue="emails")
    return scrape(QueueMetrics(overview(), {}))


def test_queue_metrics_match_overview(queue_metrics: dict[str, Metric]) -> None:
    jobs = queue_metrics["pgqueue_jobs"]
    assert [
        get_sample_value(jobs, queue="emails", state=state) for state in ("ready", "running", "blocked")
    ] == [
        1,
        1,
        0,
    ]
    assert get_sample_value(queue_metrics["pgqueue_expired_running"], queue="emails") == 1
    assert get_sample_value(queue_metrics["pgqueue_ready_job_age_seconds"], queue="emails") > 0
    assert get_sample_value(queue_metrics["pgqueue_queue_health"], queue="emails", health="unserved") == 1
    assert get_sample_value(queue_metrics["pgqueue_problems"], severity="critical") == 1


# Dashboard, alerts and documentation


@pytest.fixture
def exported(queue_metrics: dict[str, Metric]) -> dict[str, tuple[str, set[str]]]:
    """Map each exported sample name to its metric type and labels."""
    collector = StatsCollector()
    collector.record_claims([make_lease_for_queue("q")])
    families = [*queue_metrics.values(), *worker_metrics(collector).values()]
    found = {}
    for family in families:
        for sample in family.samples:
            _, labels = found.get(sample.name, ("", set[str]()))
            found[sample.name] = family.type, labels | set(sample.labels)
    found["pgqueue_recent_wait_seconds"] = "gauge", {"queue", "percentile"}
    return found


def queries(node: Any) -> Iterator[str]:
    """Yield the PromQL queries in a Grafana dashboard."""
    if isinstance(node, dict):
        yield from (node[key] for key in ("expr", "definition") if key in node)
        for each in node.values():
            yield from queries(each)
    elif isinstance(node, list):
        for each in node:
            yield from queries(each)


def test_dashboard_and_alerts_use_only_exported_metrics(
    exported: dict[str, tuple[str, set[str]]],
) -> None:
    dashboard = json.loads((DOCS / "grafana.json").read_text())
    expressions = [*queries(dashboard), *re.findall(r"expr: (.*)", ALERT_RULES)]
    assert len(expressions) > 20
    # With several databases, the view adds a metric, and a label to each of the queue's metrics.
    exported_labels = {name: labels for name, (_type, labels) in exported.items()}
    for family in scrape(MultiDatabaseMetrics({"default": QueueMetrics(overview(), {})})).values():
        for sample in family.samples:
            exported_labels.setdefault(sample.name, set()).update(sample.labels)
    for query in expressions:
        names = re.findall(r"pgqueue_\w+", query)
        labels = {
            *re.findall(r"(\w+)\s*=~?\s*\"", query),
            *re.findall(r"\w+", " ".join(re.findall(r"by \(([^)]*)\)", query))),
        }
        assert names, query
        for name in names:
            assert name in exported_labels, query
            assert labels <= exported_labels[name], query


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs promtool")
def test_dashboard_adds_up_databases_but_not_web_servers(tmp_path):
    dashboard, cases = json.loads((DOCS / "grafana.json").read_text()), []
    for metric in (
        "jobs",
        "failed_jobs",
        "expired_running",
        "demand",
        "workers",
        "problems",
        "problems_by_kind",
    ):
        (query,) = (each for each in queries(dashboard) if re.search(rf"\) \(pgqueue_{metric}\b", each))
        series = [
            {"series": f'pgqueue_{metric}{{database="{alias}", instance="{host}"}}', "values": str(count)}
            for alias, count in (("one", 10), ("two", 5))
            for host in "ab"
        ]
        check = {"expr": query.replace("$queue", ".*"), "exp_samples": [{"labels": "{}", "value": 15}]}
        cases.append({"interval": "1m", "input_series": series, "promql_expr_test": [check]})
    (tmp_path / "test.yml").write_text(json.dumps({"tests": cases}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


def test_dashboard_has_no_hardcoded_data_source() -> None:
    text = (DOCS / "grafana.json").read_text()
    assert {*re.findall(r'"type": "prometheus",\s*"uid": "(.*?)"', text)} == {"${datasource}"}


def test_docs_list_every_metric_with_its_type_and_its_labels(
    exported: dict[str, tuple[str, set[str]]],
) -> None:
    queue_section, worker_section = PAGE.split("## Worker metrics")
    listed = {
        name: ("gauge", {*re.findall(r"`(\w+)`", labels)})
        for name, labels in re.findall(r"^\| `(pgqueue_\w+)` \|([^|]*)\|", queue_section, re.MULTILINE)
    } | {
        name: (kind, {*re.findall(r"`(\w+)`", labels)})
        for name, kind, labels in re.findall(
            r"^\| `(pgqueue_\w+)` \| (\w+) \|([^|]*)\|", worker_section, re.MULTILINE
        )
    }
    actual = {
        name.removesuffix("_bucket"): (kind, labels - {"le"})
        for name, (kind, labels) in exported.items()
        if not (kind == "histogram" and name.endswith(("_sum", "_count")))
    }
    assert listed == actual
