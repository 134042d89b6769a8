"""Tests for the dashboard's throughput and wait time charts."""

import re
from datetime import UTC, datetime, timedelta

import pytest
from django.db.models.functions import Now
from django.test import Client
from django.utils import timezone

from django_pgqueue.admin.charts import CHART_PERIODS, build_charts
from django_pgqueue.models import JobStats
from django_pgqueue.monitoring.stats import TimeSeriesPoint
from tests.admin.helpers import get_page_text

DASHBOARD_URL = "/admin/django_pgqueue/"
HOURS, MINUTES = timedelta(hours=1), timedelta(minutes=1)
NOON = datetime(2026, 10, 25, 12, tzinfo=UTC)  # Daylight saving time ends in Europe on this day.


def create_stats(ago: timedelta, **counts: float) -> None:
    """Create one minute of statistics for each of two queues."""
    for queue in ("a", "b"):
        JobStats.objects.create(minute=Now() - ago, queue=queue, task="t", **counts)


def make_point(minutes_before_noon: int, **values: float) -> TimeSeriesPoint:
    zeros = dict.fromkeys(TimeSeriesPoint.__dataclass_fields__, 0)
    return TimeSeriesPoint(**{**zeros, **values, "since": NOON - minutes_before_noon * MINUTES})


def read_chart_tables(client: Client, period: str) -> list[list[list[str]]]:
    """Return the rows of each chart's data table, excluding timestamps."""
    page = client.get(DASHBOARD_URL, {"period": period}).content.decode()
    return [
        [re.findall(r"<td>([^<]+)</td>", row) for row in figure.split('<th scope="row">')[1:]]
        for figure in re.findall(r"<figure.*?</figure>", page, re.DOTALL)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("use_tz", [True, False])
def test_charts_combine_all_queues_for_selected_period(superuser_client: Client, settings, use_tz) -> None:
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Asia/Kathmandu"
    create_stats(5 * MINUTES, claimed=6, done=3, retried=2, failed=1, wait_seconds=9, wait_max=4)
    create_stats(5 * HOURS, claimed=10, done=10, wait_seconds=5, wait_max=2)
    create_stats(25 * HOURS, claimed=99, done=99, wait_seconds=99, wait_max=1)
    for period in ("hour", "invalid"):
        assert read_chart_tables(superuser_client, period) == [[["6", "4", "2"]], [["4.0\xa0s", "1.5\xa0s"]]]
    assert read_chart_tables(superuser_client, "day") == [
        [["6", "4", "2"], ["20", "0", "0"]],
        [["4.0\xa0s", "1.5\xa0s"], ["2.0\xa0s", "0.5\xa0s"]],
    ]


def test_bars_are_stacked_and_scaled_to_axis() -> None:
    points = [make_point(60, done=999), make_point(59, done=5), make_point(0, done=10, failed=8)]
    chart, _ = build_charts(points, CHART_PERIODS["hour"], until=NOON)
    assert chart.y_ticks == [(100, "0"), (75, "5"), (50, "10"), (25, "15"), (0, "20")]
    assert [(bar.series.name, int(bar.x), bar.y, bar.height) for bar in chart.bars] == [
        ("done", 0, 75, 25),
        ("done", 98, 50, 50),
        ("failed", 98, 10, 40),
    ]


@pytest.mark.parametrize(
    "seconds, top_label", [(0, "1 ms"), (0.035, "40 ms"), (7, "8 s"), (1000, "20 min"), (9000, "3 h")]
)
def test_wait_time_axis_is_rounded_up_to_a_readable_duration(seconds: float, top_label: str) -> None:
    _, chart = build_charts([make_point(1, claimed=1, wait_max=seconds)], CHART_PERIODS["hour"], until=NOON)
    assert chart.y_ticks[-1] == (0, top_label)


def test_wait_line_has_gap_where_no_job_was_claimed() -> None:
    points = [make_point(age, claimed=int(age != 2)) for age in (4, 3, 2, 1)]
    _, chart = build_charts(points, CHART_PERIODS["hour"], until=NOON)
    assert [re.findall("[ML]", path) for _, path in chart.lines] == [["M", "L", "M"]] * 2


def test_repeated_hour_keeps_separate_columns_when_daylight_saving_time_ends() -> None:
    with timezone.override("Europe/Berlin"):
        chart, _ = build_charts(
            [make_point(720, done=1), make_point(660, done=2)], CHART_PERIODS["day"], until=NOON
        )
    assert [f"{row.since:%H:%M %Z}" for row in chart.table_rows] == ["02:00 CET", "02:00 CEST"]


def test_svg_coordinates_are_not_localized(superuser_client: Client, settings) -> None:
    settings.LANGUAGE_CODE = "de"
    create_stats(5 * MINUTES, claimed=7, done=7)
    page = superuser_client.get(DASHBOARD_URL).content.decode()
    coordinates = "".join(re.findall(r' (?:x|y\d?|width|height)="([^"]+)"', page))
    assert "." in coordinates and "," not in coordinates


def test_empty_charts_show_notice(superuser_client: Client) -> None:
    assert get_page_text(superuser_client.get(DASHBOARD_URL)).count("No data for this period.") == 2
