"""One module per queue, imported in that queue's own environment; `python -m benchmarks.adapters` calls them.

Each has TABLES (what to empty; the first is the one that claims write to); LEFT (SQL: whether anything is left to do
of the jobs with an id above `mark`, or at all);
CHECK (SQL: how many jobs with an id above `mark` ended as they should, how many there are, when the last one ended, and
perhaps how many were given back); perhaps MARK (SQL: the highest id so far); WORKERS (name: arguments to Python); and
the functions `setup`, `fill(count, kind)`, `enqueue(text)` and `stamp(sent)`. Where Django is used, the module is also
its settings. Other adapters describe their configuration for the report in SETTINGS.
"""

from typing import NamedTuple

TEXT = "x" * 200


class LimitWorkload(NamedTuple):
    """So many keys in turn, of each of which so many jobs may be in hand; its text is a kind for `fill`."""

    keys: int
    concurrency: int

    def __str__(self):
        """Return what `limit_of` reads."""
        return f"limit {self.keys} {self.concurrency}"


class WorkflowWorkload(NamedTuple):
    """Flows of so many steps: chains, or groups with one job after each; its text is a kind for `fill`."""

    size: int
    is_chain: bool = False

    def __str__(self):
        """Return what `flow_of` reads."""
        return f"{'chains' if self.is_chain else 'groups'} {self.size}"

    def round_job_count(self, jobs):
        """Return how many jobs the flows have that together have about so many, at least one flow."""
        each = self.size if self.is_chain else self.size + 1
        return max(jobs // each, 1) * each


class QueueWorkload(NamedTuple):
    """As many jobs in each of so many queues, and of each of so many priorities; its text is a kind for `fill`."""

    queues: int = 1
    priorities: int = 1

    def __str__(self):
        """Return what `queues_of` reads."""
        return f"queues {self.queues} {self.priorities}"


def parse_queue_workload(kind):
    """Return the queues and priorities that a kind of jobs is spread over, or None."""
    word, *numbers = kind.split()
    return QueueWorkload(*map(int, numbers)) if word == "queues" else None


def parse_workflow_workload(kind):
    """Return the flows that a kind of jobs belongs to, or None."""
    word, *numbers = kind.split()
    return WorkflowWorkload(int(numbers[0]), word == "chains") if word in ("chains", "groups") else None


def parse_limit_workload(kind):
    """Return the limits that a kind of jobs has, or None."""
    word, *numbers = kind.split()
    return LimitWorkload(*map(int, numbers)) if word == "limit" else None
