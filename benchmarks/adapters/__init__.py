"""One adapter per queue library, run in that library's virtual environment by `python -m benchmarks.adapters`.

An adapter defines `setup()`, `fill(count, kind)`, `enqueue(text)`, `stamp(sent)` and these constants:

- TABLES: The tables to truncate, starting with the table that claims update.
- MARK (optional): SQL for the highest existing job ID. LEFT and CHECK may ignore jobs up to this ID.
- LEFT: SQL that tests for unfinished jobs.
- CHECK: SQL for the number of correct jobs, the total, the last finish time and, optionally, the number released.
- WORKERS: The Python arguments for each worker configuration.

Django adapters are also settings modules. Other adapters describe their configuration for the report in SETTINGS.
"""

from typing import NamedTuple

TEXT = "x" * 200


class LimitWorkload(NamedTuple):
    """Jobs distributed round-robin over `keys` limit keys, each with the given concurrency limit."""

    keys: int
    concurrency: int

    def __str__(self):
        """Encode the workload as the `kind` argument of fill()."""
        return f"limit {self.keys} {self.concurrency}"


class WorkflowWorkload(NamedTuple):
    """Workflows of `size` steps: either chains, or groups followed by one job."""

    size: int
    is_chain: bool = False

    def __str__(self):
        """Encode the workload as the `kind` argument of fill()."""
        return f"{'chains' if self.is_chain else 'groups'} {self.size}"

    def round_job_count(self, jobs):
        """Round a job count down to complete workflows, with a minimum of one workflow."""
        each = self.size if self.is_chain else self.size + 1
        return max(jobs // each, 1) * each


class QueueWorkload(NamedTuple):
    """Jobs distributed evenly over a number of queues and priorities."""

    queues: int = 1
    priorities: int = 1

    def __str__(self):
        """Encode the workload as the `kind` argument of fill()."""
        return f"queues {self.queues} {self.priorities}"


def parse_queue_workload(kind):
    """Parse `kind` as a QueueWorkload. Return None for other workloads."""
    word, *numbers = kind.split()
    return QueueWorkload(*map(int, numbers)) if word == "queues" else None


def parse_workflow_workload(kind):
    """Parse `kind` as a WorkflowWorkload. Return None for other workloads."""
    word, *numbers = kind.split()
    return WorkflowWorkload(int(numbers[0]), word == "chains") if word in ("chains", "groups") else None


def parse_limit_workload(kind):
    """Parse `kind` as a LimitWorkload. Return None for other workloads."""
    word, *numbers = kind.split()
    return LimitWorkload(*map(int, numbers)) if word == "limit" else None
