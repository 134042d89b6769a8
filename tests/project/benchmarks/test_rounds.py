"""Tests for the order of the benchmarks' measurements, and for the simulated network delay."""

from __future__ import annotations

from functools import partial
from urllib.parse import urlencode

import psycopg
import pytest
from django.db import connection

from benchmarks import bench
from benchmarks.network import delay_database

pytestmark = pytest.mark.nightly


def test_each_round_runs_every_measurement_once_in_a_new_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench, "describe_machine", lambda server: {})
    monkeypatch.setattr(bench, "measure_flush_milliseconds", lambda url: 0.25)
    monkeypatch.setattr(bench.BenchmarkRun, "copy", lambda self, name: "")
    names = "abcdef"
    calls: list[str] = []

    def measure(name: str) -> float:
        calls.append(name)
        return 1.0

    run = bench.BenchmarkRun("", bench.QUICK)
    run.measure_rates({name: partial(measure, name) for name in names}, 9)
    orders = ["".join(calls[start : start + len(names)]) for start in range(0, len(calls), len(names))]
    assert [sorted(order) for order in orders] == [list(names)] * 9
    assert len(set(orders)) > 1
    assert run.results.samples["flush"] == [0.25] * 9


@pytest.mark.django_db
def test_proxy_delays_each_round_trip() -> None:
    connection.ensure_connection()
    info = connection.connection.info
    params = {"host": info.host, "port": info.port, "user": info.user, "password": info.password}
    url = f"postgres:///{info.dbname}?{urlencode(params)}"
    with delay_database(url, 0.02) as delayed_url, psycopg.connect(delayed_url, autocommit=True) as session:
        first, second = (session.execute("SELECT statement_timestamp()").fetchall()[0][0] for _ in range(2))
    assert (second - first).total_seconds() >= 0.02
