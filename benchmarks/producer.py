"""Enqueue empty jobs at a given rate: python -m benchmarks.producer COUNT INTERVAL even|random.

The process prints one line when it starts to enqueue and one when it has finished. With `random`, the jobs
arrive as a Poisson process.
"""

import random
import sys
import time

import django


def main(count: str, interval: str, spacing: str) -> None:
    """Enqueue `count` jobs, an average of `interval` seconds apart."""
    django.setup()
    from .tasks import noop

    duration = int(count) * float(interval)
    if spacing == "even":
        offsets = [number * float(interval) for number in range(int(count))]
    else:
        offsets = sorted(random.uniform(0, duration) for _ in range(int(count)))
    print("started", flush=True)
    started_at = time.monotonic()
    time.sleep(0.05)  # Let the benchmark read its counters before the first job.
    for offset in offsets:
        time.sleep(max(started_at + offset - time.monotonic(), 0))
        noop.enqueue("")
    time.sleep(max(started_at + duration - time.monotonic(), 0))
    print("finished", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
