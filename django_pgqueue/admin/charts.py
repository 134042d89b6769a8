"""Lay out the charts of the dashboard and of a task's page.

A template draws the charts as SVG, without JavaScript or inline styles, so they work under a strict Content
Security Policy. Coordinates are percentages of the plot area, measured from its top left corner.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import count
from math import ceil

from django.utils import timezone
from django.utils.functional import Promise
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from ..monitoring.stats import TimeSeriesPoint
from ..monitoring.tasks import TaskTotals
from ..text.formatting import format_duration, format_number

MAX_AXIS_STEPS = 4
# The fraction of a column's width that its bar fills.
BAR_WIDTH = 0.74
# Keeps a single failure visible next to thousands of successful jobs.
MIN_BAR_HEIGHT = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ChartPeriod:
    """A time range that the dashboard charts can show. Each chart column covers an interval of `step`."""

    label: str | Promise
    throughput_unit: str | Promise
    length: timedelta
    step: timedelta
    tick_interval: timedelta
    refresh_interval: timedelta


CHART_PERIODS = {
    "hour": ChartPeriod(
        label=gettext_lazy("Last hour"),
        throughput_unit=gettext_lazy("attempts per minute"),
        length=timedelta(hours=1),
        step=timedelta(minutes=1),
        tick_interval=timedelta(minutes=10),
        refresh_interval=timedelta(seconds=10),
    ),
    "day": ChartPeriod(
        label=gettext_lazy("Last day"),
        throughput_unit=gettext_lazy("attempts per 15 minutes"),
        length=timedelta(days=1),
        step=timedelta(minutes=15),
        tick_interval=timedelta(hours=4),
        refresh_interval=timedelta(minutes=1),  # This period reads 24 times as many statistics rows.
    ),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ChartSeries:
    """A data series in a chart, such as failed jobs. `name` selects the CSS class that sets its color."""

    name: str
    label: str


@dataclass(frozen=True, slots=True, kw_only=True)
class BarSegment:
    """One segment of a stacked bar."""

    series: ChartSeries
    x: float
    y: float
    width: float
    height: float


@dataclass(frozen=True, slots=True, kw_only=True)
class ChartColumn:
    """One column of a chart: a time interval and the values to display for it, if any were recorded."""

    since: datetime
    values: list[tuple[ChartSeries, str]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Chart:
    """The data needed to draw a dashboard bar chart or line chart as SVG.

    Each axis tick is a `(position, label)` pair. `lines` contains one SVG path for each data series.
    """

    name: str
    title: str
    unit: str
    series: Sequence[ChartSeries]
    columns: Sequence[ChartColumn]
    x_ticks: Sequence[tuple[float, str]]
    y_ticks: Sequence[tuple[float, str]]
    bars: Sequence[BarSegment] = ()
    lines: Sequence[tuple[ChartSeries, str]] = ()

    @property
    def table_rows(self) -> list[ChartColumn]:
        """The rows of the chart's data table, one for each time interval that has data, newest first."""
        return [column for column in reversed(self.columns) if column.values]


# Maps the index of a column to one value per series. Columns without data are omitted.
ValuesByColumn = Mapping[int, Sequence[float]]


class PeriodAxis:
    """A chart's horizontal axis, which divides the period ending at `until` into equal columns."""

    def __init__(self, period: ChartPeriod, until: datetime) -> None:
        self.period = period
        column_count, step = period.length // period.step, period.step.total_seconds()
        self.column_width = 100 / column_count
        # POSIX timestamps keep the columns evenly spaced when daylight saving time starts or ends.
        first = (until.timestamp() // step - column_count + 1) * step
        zone = timezone.get_current_timezone()
        self.starts = [datetime.fromtimestamp(first + index * step, zone) for index in range(column_count)]

    def map_columns_to_stats(self, points: Sequence[TimeSeriesPoint]) -> dict[int, TimeSeriesPoint]:
        """Return the data points keyed by chart column number, omitting those outside the chart's time range."""
        indexes = {start.timestamp(): index for index, start in enumerate(self.starts)}
        return {indexes[at]: point for point in points if (at := point.since.timestamp()) in indexes}

    def get_column_center(self, index: int) -> float:
        """Return the horizontal position of the middle of a column."""
        return round((index + 0.5) * self.column_width, 2)

    def build_ticks(self) -> list[tuple[float, str]]:
        """Return the `(position, label)` pairs of the axis ticks, placed at round times such as 14:00."""
        return [
            (self.get_column_center(index), f"{start:%H:%M}")
            for index, start in enumerate(self.starts)
            if not timedelta(hours=start.hour, minutes=start.minute) % self.period.tick_interval
        ]

    def build_columns(
        self, series: Sequence[ChartSeries], values: ValuesByColumn, format_value: Callable[[float], str]
    ) -> list[ChartColumn]:
        """Return a `ChartColumn` for each time interval, with values formatted for tooltips and the table."""
        return [
            ChartColumn(
                since=start, values=list(zip(series, map(format_value, values.get(index, ())), strict=False))
            )
            for index, start in enumerate(self.starts)
        ]


def build_charts(points: Sequence[TimeSeriesPoint], period: ChartPeriod, *, until: datetime) -> list[Chart]:
    """Return the throughput chart and the wait time chart for the period that ends at `until`."""
    axis = PeriodAxis(period, until)
    points_by_column = axis.map_columns_to_stats(points)
    return [_build_throughput_chart(points_by_column, axis), _build_wait_chart(points_by_column, axis)]


def build_task_charts(
    totals: Mapping[float, TaskTotals], period: ChartPeriod, *, until: datetime
) -> list[Chart]:
    """Return one task's duration chart and throughput chart, given its totals by POSIX time."""
    axis = PeriodAxis(period, until)
    points = {
        index: totals[at] for index, start in enumerate(axis.starts) if (at := start.timestamp()) in totals
    }
    values = {
        index: (p95.total_seconds(), p50.total_seconds(), mean.total_seconds())
        for index, point in points.items()
        if (p95 := point.p95) is not None
        and (p50 := point.p50) is not None
        and (mean := point.mean) is not None
    }
    series = [
        ChartSeries(name="p95", label=_("p95 (estimate)")),
        ChartSeries(name="p50", label=_("p50 (estimate)")),
        ChartSeries(name="mean", label=_("mean")),
    ]
    durations = _build_duration_chart(
        series, values, axis, name="duration", title=_("Duration"), unit=_("of one attempt")
    )
    return [durations, _build_throughput_chart(points, axis)]


def _build_throughput_chart(points: Mapping[int, TimeSeriesPoint | TaskTotals], axis: PeriodAxis) -> Chart:
    series = [
        ChartSeries(name="done", label=_("done")),
        ChartSeries(name="retried", label=_("retried")),
        ChartSeries(name="failed", label=_("failed")),
    ]
    values = {index: (point.done, point.retried, point.failed) for index, point in points.items()}
    ticks = _choose_tick_values(max((sum(counts) for counts in values.values()), default=0))
    width = round(axis.column_width * BAR_WIDTH, 2)
    bars = []
    for index, counts in values.items():
        x, y = round(axis.get_column_center(index) - width / 2, 2), 100.0
        for item, attempts in zip(series, counts, strict=True):
            if attempts:
                height = max(100 * attempts / ticks[-1], MIN_BAR_HEIGHT)
                y -= height
                bars.append(BarSegment(series=item, x=x, y=round(y, 2), width=width, height=round(height, 2)))
    return Chart(
        name="throughput",
        title=_("Throughput"),
        unit=str(axis.period.throughput_unit),
        series=series,
        columns=axis.build_columns(series, values, format_number),
        x_ticks=axis.build_ticks(),
        y_ticks=[(_get_y_position(tick, ticks[-1]), format_number(tick)) for tick in ticks],
        bars=bars,
    )


def _build_wait_chart(points: Mapping[int, TimeSeriesPoint], axis: PeriodAxis) -> Chart:
    series = [ChartSeries(name="longest", label=_("longest")), ChartSeries(name="mean", label=_("mean"))]
    values = {
        index: (point.wait_max, point.wait_seconds / point.claimed)
        for index, point in points.items()
        if point.claimed
    }
    unit = _("until a worker claims the job")
    return _build_duration_chart(series, values, axis, name="wait", title=_("Wait time"), unit=unit)


def _build_duration_chart(
    series: Sequence[ChartSeries],
    values: ValuesByColumn,
    axis: PeriodAxis,
    *,
    name: str,
    title: str,
    unit: str,
) -> Chart:
    longest = max((max(seconds) for seconds in values.values()), default=3.0)
    unit_seconds, tick_label = _choose_time_unit(longest)
    ticks = _choose_tick_values(longest / unit_seconds)
    lines = []
    for position, item in enumerate(series):
        commands = []
        for index, seconds in values.items():
            x, y = axis.get_column_center(index), _get_y_position(seconds[position] / unit_seconds, ticks[-1])
            # An interval without jobs has no value, so the line has a gap. Each part of the line starts
            # with a short stroke, which keeps a single point visible.
            commands.append(f"L{x} {y}" if index - 1 in values else f"M{x} {y} m-0.5 0 h0.5")
        lines.append((item, " ".join(commands)))
    return Chart(
        name=name,
        title=title,
        unit=unit,
        series=series,
        columns=axis.build_columns(series, values, lambda value: format_duration(timedelta(seconds=value))),
        x_ticks=axis.build_ticks(),
        y_ticks=[(_get_y_position(tick, ticks[-1]), tick_label % {"number": tick}) for tick in ticks],
        lines=lines,
    )


def _choose_tick_values(highest: float) -> range:
    """Return a few evenly spaced round numbers, from zero to at least `highest`."""
    steps = (factor * 10**exponent for exponent in count() for factor in (1, 2, 5))
    step = next(step for step in steps if step * MAX_AXIS_STEPS >= highest)
    return range(0, max(ceil(highest), 1) + step, step)


def _choose_time_unit(seconds: float) -> tuple[float, str]:
    """Choose a time unit, such as minutes, for a chart axis whose largest value is `seconds`.

    Return the unit's length in seconds and the format string for the axis labels.
    """
    if seconds > 2 * 3600:
        return 3600, _("%(number)s h")
    if seconds > 2 * 60:
        return 60, _("%(number)s min")
    if seconds > 1:
        return 1, _("%(number)s s")
    return 0.001, _("%(number)s ms")


def _get_y_position(value: float, axis_maximum: float) -> float:
    return round(100 - 100 * value / axis_maximum, 2)
