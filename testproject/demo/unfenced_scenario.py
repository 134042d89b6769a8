"""Part 1 of the demo: without fencing, a stale worker completes the job again and sends a second receipt."""

from testproject.shop.models import Order

from . import unfenced
from .cluster import UNFENCED, WorkerCluster
from .mails import get_delivered_subjects, get_dropped_subjects, get_receipt_subject
from .orders import OrderOutcome
from .screen import DemoConsole


def run_unfenced_scenario(order: Order, cluster: WorkerCluster, screen: DemoConsole) -> OrderOutcome:
    """Freeze a worker mid-job, and resume it after the other worker has completed the same job."""
    unfenced.enqueue(order)
    screen.print_step(f"enqueued one job for two workers: send a receipt to {order.customer}")
    cluster.wait(lambda: _get_busy_workers(cluster), "a worker prepares the receipt")
    (frozen,) = _get_busy_workers(cluster)
    (other,) = UNFENCED - {frozen}
    cluster.workers[frozen].freeze()
    screen.print_step(f"SIGSTOP: {frozen} is frozen while it prepares the receipt for {order.customer}")

    cluster.start_fenced()
    cluster.wait(
        lambda: unfenced.get_progress(order).attempts == 2, "the lease expires, and the job runs again"
    )
    screen.print_step(f"its lease has expired: {other} runs the job again")
    cluster.wait(lambda: unfenced.get_progress(order).state == "done", f"{other} finishes the job")
    screen.print_step(f"{other} has emailed the receipt, and the job is done")

    cluster.workers[frozen].thaw()
    screen.print_step(f"SIGCONT: {frozen} resumes, emails its receipt, and reports the job done")
    cluster.wait(lambda: unfenced.get_progress(order).receipts > 1, f"{frozen} writes a second receipt")
    outcome = _get_order_outcome(order, cluster)
    screen.print_step(f"stale completion accepted; receipts for {order.customer}: {outcome.receipts}")
    return outcome


def _get_busy_workers(cluster: WorkerCluster) -> set[str]:
    """Return the names of the workers that have started a job."""
    return {name for name in UNFENCED if unfenced.JOB_STARTED_MESSAGE in cluster.workers[name].output}


def _get_order_outcome(order: Order, cluster: WorkerCluster) -> OrderOutcome:
    job, folder = unfenced.get_progress(order), cluster.folder / "unfenced"
    return OrderOutcome(
        attempts=job.attempts,
        rejected=job.attempts - job.receipts,  # Each accepted completion commits one receipt.
        receipts=job.receipts,
        mails=get_delivered_subjects(folder).count(get_receipt_subject(order)),
        dropped=get_dropped_subjects(folder).count(get_receipt_subject(order)),
    )
