"""Tests for the throughput and wait time charts in the overview."""

import re
from datetime import timedelta

from django.db.models.functions import Now
from django.test import Client

from django_pgqueue.models import JobStats
from tests.admin.helpers import get_page_text

INDEX = "/admin/django_pgqueue/"
BAR = re.compile(
    r'<rect class="pgqueue-bar-(\w+)" x="([\d.]+)" y="([\d.]+)" width="([\d.]+)" height="([\d.]+)"/>'
)
HOURS, MINUTES = timedelta(hours=1), timedelta(minutes=1)


def create_stats(ago: timedelta, **counts: float) -> None:
    """Create one minute of statistics for each of two queues."""
    for queue in ("a", "b"):
        JobStats.objects.create(
            minute=Now() - ago, queue=queue, task="t", wait_histogram=[], run_histogram=[], **counts
        )


def parse_charts(client: Client) -> dict[str, tuple[list[tuple[str, ...]], list[list[str]]]]:
    """Map each chart's title to its bars and table rows, excluding timestamps."""
    page = client.get(INDEX).content.decode()
    found = {}
    for figure in re.findall(r"<figure.*?</figure>", page, re.DOTALL):
        title = re.search(r'aria-label="([^"]+)"', figure)
        assert title
        rows = re.findall(r"<tr>(?=<th scope=\"row\">)(.*?)</tr>", figure, re.DOTALL)
        found[title[1]] = (BAR.findall(figure), [re.findall(r"<td[^>]*>([^<]+)</td>", row) for row in rows])
    return found


def test_last_hour_and_day_render_as_charts_and_tables(superuser_client: Client) -> None:
    create_stats(5 * MINUTES, claimed=4, done=3, failed=1, retried=1, wait_seconds=6)
    create_stats(30 * MINUTES, claimed=1, done=1, wait_seconds=1)
    create_stats(5 * HOURS, claimed=10, done=10, wait_seconds=5)
    create_stats(25 * HOURS, claimed=99, done=99, wait_seconds=99)
    charts = parse_charts(superuser_client)
    tables = {title: rows for title, (_, rows) in charts.items()}
    assert tables == {
        "Attempts per minute, last hour": [["6", "4"], ["2", "0"]],
        "Mean wait in seconds, last hour": [["1.500"], ["1"]],
        "Attempts per 15 minutes, last day": [["6", "4"], ["2", "0"], ["20", "0"]],
        "Mean wait in seconds, last day": [["1.500"], ["1"], ["0.500"]],
    }
    bars = charts["Attempts per minute, last hour"][0]
    assert [(tone, float(y), float(height)) for tone, _, y, _, height in bars] == [
        *(("done", 64, 16), ("done", 32, 48), ("failed", 0, 32))
    ]
    for title, (drawn, _) in charts.items():
        places = [float(x) for _, x, *_ in drawn]
        assert places == sorted(places) and all(0 <= x < 600 for x in places), title


def test_empty_charts_show_notice_and_refresh_omits_daily_charts(superuser_client: Client) -> None:
    nothing = "No data for this period."
    assert get_page_text(superuser_client.get(INDEX)).count(nothing) == 4
    assert get_page_text(superuser_client.get(f"{INDEX}?refresh=1")).count(nothing) == 2
