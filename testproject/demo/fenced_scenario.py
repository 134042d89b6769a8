"""Part 2 of the demo: django_pgqueue rejects the completion of a worker that resumes after losing its lease."""

from collections.abc import Callable

from django.db import transaction

from django_pgqueue import operations
from django_pgqueue.models import Job

from .cluster import FENCED, WorkerCluster
from .limits import DemoFailed
from .orders import OrderBatch
from .screen import DemoConsole
from .verification import verify_fenced_scenario


def is_receipts_queue_paused() -> bool:
    """Return whether an operator has paused the queue in which the scenario runs, or all queues."""
    return operations.queue_status(["receipts"])[0].is_paused


class FencedScenario:
    """Freeze a worker mid-job, let a second worker finish the job, then resume the first worker.

    `run()` returns `(description, passed)` for each check, and raises DemoFailed if a step times out.
    """

    def __init__(self, batch: OrderBatch, cluster: WorkerCluster, screen: DemoConsole) -> None:
        self.batch = batch
        self.cluster = cluster
        self.screen = screen

    def run(self) -> list[tuple[str, bool]]:
        frozen = self._freeze_job_owner()
        self._wait_for_reclaim()
        self._resume_worker(frozen)
        self._wait(lambda: self.batch.count_done_jobs() == len(self.batch.orders), "every job is done")
        return verify_fenced_scenario(self.batch, frozen=frozen, exit_codes=self._stop_workers())

    def _freeze_job_owner(self) -> str:
        """Freeze the slow job's worker at a moment when the job's row is unlocked, and return the worker's
        ID.
        """
        self._wait(
            lambda: self.batch.has_started_rendering(generation=1),
            "a worker starts rendering the slow receipt",
        )
        owner = self.batch.slow_job().worker_ids[-1]
        name = self._get_worker_name(owner)
        worker = self.cluster.workers[name]
        worker.freeze()
        while not self._is_unlocked():
            # A worker that is frozen inside a transaction keeps its row lock, which would delay the reclaim.
            worker.thaw()
            self._wait(self._is_unlocked, "the worker's transaction ends")
            worker.freeze()
        job = self.batch.slow_job()
        if (job.state, job.generation) != ("running", 1):
            raise DemoFailed(
                f"expected job {job.pk} to be running as generation 1, got {job.state} as generation {job.generation}"
            )
        customer = self.batch.orders[0].customer
        self.screen.print_step(f"SIGSTOP: {name} is frozen while it prepares the receipt for {customer}")
        return owner

    def _wait_for_reclaim(self) -> None:
        job_id = self.batch.slow_job_id
        self._wait(
            lambda: self.batch.slow_job().generation > 1,
            f"the lease of job {job_id} expires and it is reclaimed",
        )
        other = self._get_worker_name(self.batch.slow_job().worker_ids[-1])
        self.screen.print_step(f"its lease has expired: {other} runs the job again, as generation 2")
        self._wait(lambda: self.batch.slow_job().state == "done", f"the second worker finishes job {job_id}")
        self.screen.print_step(f"{other} has emailed the receipt, and the job is done")

    def _resume_worker(self, owner: str) -> None:
        name = self._get_worker_name(owner)
        self.cluster.workers[name].thaw()
        self.screen.print_step(f"SIGCONT: {name} resumes, emails its receipt, and reports the job done")
        self._wait(self.batch.rejected_completions().exists, "the stale completion is rejected and recorded")
        customer, receipts = self.batch.orders[0].customer, self.batch.outcome().receipts
        self.screen.print_step(
            f"stale completion rejected: the fencing token is now 2; receipts for {customer}: {receipts}"
        )

    def _stop_workers(self) -> dict[str, int]:
        workers = {name: self.cluster.workers[name] for name in FENCED}
        for worker in workers.values():
            worker.stop()
        self._wait(
            lambda: all(worker.returncode is not None for worker in workers.values()),
            "both workers exit after SIGTERM",
        )
        return {name: worker.wait() for name, worker in workers.items()}

    def _get_worker_name(self, worker_id: str) -> str:
        """Return the demo worker's name, which is its worker ID without the generated suffix."""
        for name in FENCED:
            if worker_id.startswith(name):
                return name
        raise DemoFailed(f"unrelated worker {worker_id} claimed a demo job. Stop that worker and try again.")

    def _is_unlocked(self) -> bool:
        with transaction.atomic():
            row = Job.objects.select_for_update(skip_locked=True).filter(pk=self.batch.slow_job_id)
            return row.values_list("pk").first() is not None

    def _wait(self, condition: Callable[[], object], description: str) -> None:
        self.cluster.wait(condition, description, on_poll=self._update_progress)

    def _update_progress(self) -> None:
        self.screen.update_progress(self.batch.count_done_jobs(), len(self.batch.orders))
