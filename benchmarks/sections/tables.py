"""Format samples as Markdown."""

from collections.abc import Iterable, Sequence
from statistics import median, quantiles

from ..results import Results, format_number

MIN_SAMPLES_FOR_QUARTILES = 5


def render_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table."""
    return "\n".join(f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))


def format_median(results: Results, name: str) -> str:
    """Return the median of a measurement, with its unit."""
    return f"{format_number(results.median(name))} {results.units[name]}"


def format_range(values: Sequence[float]) -> str:
    """Return the median of the values, followed by their quartiles, or by their range if there are few."""
    if len(values) == 1:
        return format_number(values[0])
    if len(values) < MIN_SAMPLES_FOR_QUARTILES:
        low, high = min(values), max(values)
    else:
        low, _, high = quantiles(values, n=4, method="inclusive")
    return f"{format_number(median(values))} ({format_number(low)}–{format_number(high)})"
