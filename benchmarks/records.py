"""Read the file in which jobs record their times. This module also runs in the libraries' environments."""

from pathlib import Path


def read_records(path: Path) -> list[tuple[float, float]]:
    """Return the argument and the time of each call to `jobs.record_time()`."""
    *lines, _ = path.read_text().split("\n")  # The last line is empty or still being written.
    return [(float(argument), float(timestamp)) for argument, timestamp in map(str.split, lines)]
