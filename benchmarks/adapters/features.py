"""The tasks and the cases of `benchmarks.features`. A case prepares `size` jobs, and runs them in `meter.measure()`."""

import time
from contextlib import contextmanager, suppress
from datetime import timedelta

import psutil
from django.core.mail import send_mass_mail
from django.db import connection

from django_pgqueue import DoNotRetry, Limit, Rate, chain, get_workflow, group, operations, task
from django_pgqueue.models import Job

from .pgqueue import wait

JOBS_PER_KEY = 5
GRAPH_WIDTH = 4
COUNT_CALLS = 20
AMPLE_QUOTA = Limit("quota", rate=Rate(100_000))


@task
def nothing(): ...


@task(takes_context=True)
def join(context):
    return len(context.results)


@task
def fail():
    raise DoNotRetry


@task
def add_next_step(remaining):
    return add_next_step.s(remaining - 1) if remaining else None


@task
def add_two_branches(number, size):
    return group(add_two_branches.s(child, size) for child in (2 * number, 2 * number + 1) if child <= size)


@task(limit="ordered", ordered=True)
def run_in_order(): ...


@task(limit="tenant-{tenant}", concurrency=1)
def take_turns(tenant): ...


@task(takes_context=True)
def call_once(context, count):
    for number in range(count):
        context.once(str(number), abs, number)


@task(takes_context=True)
def call_fence_once(context, count):
    for number in range(count):
        context.fence_once(str(number), abs, number)


@task(takes_context=True)
def call_spend(context, count):
    for _ in range(count):
        context.spend(AMPLE_QUOTA)


@task(takes_context=True)
def return_late(context):
    with context.complete():
        pass
    return context.job_id


@task(unique_key="{number}")
def unique(number): ...


class Meter:
    """Adds up the elapsed time, and the CPU time of this process, the worker and their sessions on a local server."""

    def __init__(self, worker_pid):
        self._worker = psutil.Process(worker_pid)
        self._jobs = self._seconds = self._cpu_seconds = 0

    @contextmanager
    def measure(self, jobs, *, failures=0):
        """Measure the block, which must leave this number of failed jobs."""
        failures += Job.objects.filter(state="failed").count()
        before = self._read_cpu_seconds()
        started_at, own_before = time.perf_counter(), time.process_time()
        yield
        self._seconds += time.perf_counter() - started_at
        self._cpu_seconds += time.process_time() - own_before
        self._cpu_seconds += sum(cpu - before.get(pid, 0) for pid, cpu in self._read_cpu_seconds().items())
        self._jobs += jobs
        if Job.objects.filter(state="failed").count() != failures:
            raise RuntimeError("The wrong number of jobs has failed.")

    def get_milliseconds_per_job(self):
        return {"time": self._seconds * 1000 / self._jobs, "cpu": self._cpu_seconds * 1000 / self._jobs}

    def _read_cpu_seconds(self):
        with connection.cursor() as cursor:
            cursor.execute("SELECT pid FROM pg_stat_activity WHERE datname = current_database()")
            sessions = {pid for (pid,) in cursor}
        worker = {self._worker.pid, *(child.pid for child in self._worker.children(recursive=True))}
        seconds = {}
        for pid in sessions | worker:
            with suppress(psutil.Error):
                if (process := psutil.Process(pid)).name() == "postgres" or pid in worker:
                    seconds[pid] = sum(process.cpu_times()[:2])
        return seconds


def wait_until_idle():
    """Wait until every job has finished. Polling more often would add to the CPU time."""
    started_at = time.monotonic()
    while Job.objects.unfinished().exists():
        time.sleep(max((time.monotonic() - started_at) / 50, 0.01))


def run_workflow(meter, size, workflow, *, failures=0, **options):
    with meter.measure(size, failures=failures):
        workflow.enqueue(**options)
        wait_until_idle()


def enqueue_waiting_chain(size):
    first = nothing.using(run_after=timedelta(days=1)).s()
    return chain(first, *(nothing.s() for _ in range(size - 1))).enqueue().workflow_id


def run_chain(meter, size):
    run_workflow(meter, size, chain(*(join.s() for _ in range(size))))


def run_group(meter, size):
    run_workflow(meter, size, group(nothing.s() for _ in range(size - 1)).then(join.s()))


def run_graph(meter, size):
    steps = [nothing.s() for _ in range(GRAPH_WIDTH + 1)]
    while len(steps) < size:
        steps.append(join.s().after(steps[-GRAPH_WIDTH - 1], steps[-GRAPH_WIDTH]))
    run_workflow(meter, size, group(steps))


def run_growing_chain(meter, size):
    run_workflow(meter, size, add_next_step.s(size - 2).then(join.s()))


def run_growing_tree(meter, size):
    run_workflow(meter, size, add_two_branches.s(1, size - 1).then(join.s()))


def run_compensation(meter, size):
    workflow = group(nothing.s() for _ in range(size - 2)).then(fail.s())
    run_workflow(meter, size, workflow, failures=1, on_failure=nothing.s())


def analyze_tables():
    """Update the statistics, as autovacuum would soon after a large workflow has been enqueued."""
    with connection.cursor() as cursor:
        cursor.execute("ANALYZE django_pgqueue_job, django_pgqueue_prerequisite")


def run_newer_half_first(meter, size):
    older, newer = nothing.s(), nothing.using(priority=1).s()
    run_workflow(meter, size, group([older] * (size // 2) + [newer] * (size // 2 - 1)).then(join.s()))


def run_crawl(meter, size):
    with meter.measure(size):
        chain(add_two_branches.s(1, size)).enqueue(on_failure=nothing.s())
        while Job.objects.unfinished().exists():
            analyze_tables()
            time.sleep(size / 10_000)


def enqueue_behind_failure(workflow):
    first_id = chain(fail.using(run_after=timedelta(days=1)).s(), workflow).enqueue().workflow_id
    analyze_tables()
    return first_id


def run_failed_fan_out(meter, size):
    first_id = enqueue_behind_failure(group([nothing.s()] * size))
    with meter.measure(size, failures=1):
        for operation in (operations.run_now, operations.retry):
            operation(first_id)
            wait_until_idle()


def run_failed_chain(meter, size):
    first_id = enqueue_behind_failure(chain(*[nothing.s()] * size))
    with meter.measure(size, failures=1):
        operations.run_now(first_id)
        wait_until_idle()


def run_counts(meter, size):
    workflow_id = enqueue_waiting_chain(size)
    with meter.measure(size * COUNT_CALLS):
        for _ in range(COUNT_CALLS):
            assert get_workflow(workflow_id).counts.total() == size


def run_cancel(meter, size):
    workflow = get_workflow(enqueue_waiting_chain(size))
    with meter.measure(size):
        workflow.cancel()
    assert get_workflow(workflow.id).counts["cancelled"] == size


def run_ordered(meter, size):
    with meter.measure(size):
        run_in_order.enqueue_many([()] * size)
        wait_until_idle()


def run_turns(meter, size):
    with meter.measure(size):
        take_turns.enqueue_many((number // JOBS_PER_KEY,) for number in range(size))
        wait_until_idle()


def run_once(meter, size):
    run_workflow(meter, size, chain(call_once.s(size)))


def run_fence_once(meter, size):
    run_workflow(meter, size, chain(call_fence_once.s(size)))


def run_spend(meter, size):
    run_workflow(meter, size, chain(call_spend.s(size)))


def run_late_results(meter, size):
    run_workflow(meter, size, chain(*[return_late.s()] * size))


def run_unique(meter, size):
    with meter.measure(size):
        unique.enqueue_many(range(size))
        wait_until_idle()


def run_new_limit(meter, size):
    with meter.measure(size):
        payloads = ({"args": [number // JOBS_PER_KEY], "kwargs": {}} for number in range(size))
        Job.objects.bulk_create(Job(task=take_turns.module_path, payload=payload) for payload in payloads)
        nothing.enqueue()  # This wakes the worker.
        wait_until_idle()


def run_email(meter, size):
    with meter.measure(size):
        send_mass_mail([("Hello", "Text", None, ["ada@example.com"])] * size)
        wait_until_idle()


def time_case(name, size, growth, repeats, worker_pid):
    """Warm up, and return the costs at `size`, which is repeated, and at `growth` times that."""
    run = globals()[f"run_{name}"]
    warm_up, small, large = (Meter(int(worker_pid)) for _ in range(3))
    for meter in [warm_up, *[small] * int(repeats)]:
        run(meter, int(size))
    run(large, int(size) * int(growth))
    return small.get_milliseconds_per_job(), large.get_milliseconds_per_job()


def time_wait(milliseconds):
    """Return how late `wait()` returns, as a percentage of the time waited."""
    result = wait.enqueue(milliseconds)
    started_at = time.time()
    result.wait()
    return (time.time() - result.finished_at.timestamp()) / (time.time() - started_at) * 100
