"""The entry point of `demo --serve`: keep workers busy and serve the admin until the user interrupts it."""

import socket
import time
from contextlib import suppress
from itertools import count
from typing import IO

from django.conf import settings
from django.core.management import call_command
from django.urls import reverse
from django.utils import timezone

from .cluster import WorkerCluster
from .fenced_scenario import FencedScenario, is_receipts_queue_paused
from .limits import DemoFailed, defer_signals, exclusive_demo_lock, time_limit
from .orders import enqueue_receipts, place_orders, reset_demo_user
from .screen import DemoConsole
from .workload import add_sample_schedule, enqueue_traffic, simulate_statistics_before_slowdown

HOST = "127.0.0.1"
WORKER_FLAGS = {
    "shop-1": "--exclude-queues reports --concurrency 4",
    "shop-2": "--exclude-queues reports --concurrency 4",
    "reports-1": "--queue-name reports --concurrency 2",
}


def serve(file: IO[str], *, orders: int, port: int) -> None:
    """Run the live demo until Ctrl-C. Raise DemoFailed if it cannot start or one of its processes fails."""
    if not settings.DEBUG:
        raise DemoFailed("--serve creates a superuser and runs the development server. Set DEBUG=true.")
    if _is_port_in_use(port):
        raise DemoFailed(f"port {port} is in use. Choose another one with --port.")
    folder = settings.SHOP_FILES / f"demo-{timezone.now():%Y%m%d-%H%M%S}"
    with time_limit(None), exclusive_demo_lock(), WorkerCluster(folder) as cluster:
        with DemoConsole(file) as screen:
            screen.print_step("migrating the database")
            call_command("migrate", verbosity=0, interactive=False)
            if is_receipts_queue_paused():
                screen.print_step("the queue receipts is still paused, so no worker is stalled this time")
            else:
                screen.print_step(
                    "stalling a worker, so that the dashboard has a rejected completion to show"
                )
                cluster.start_fenced()
                FencedScenario(enqueue_receipts(place_orders(orders), folder), cluster, screen).run()
        simulate_statistics_before_slowdown()
        # A debug page would show the environment to any client. Without DEBUG, only --insecure serves static files.
        cluster.start_command("server", f"runserver --noreload --insecure {HOST}:{port}", DEBUG="false")
        for name, flags in WORKER_FLAGS.items():
            cluster.start_command(name, f"runworker --worker-id {name} --shutdown-timeout 1 {flags}")
        cluster.wait(lambda: _is_port_in_use(port), "the web server starts")
        add_sample_schedule()
        with suppress(KeyboardInterrupt):
            print(
                f"\nDashboard  http://{HOST}:{port}{reverse('admin:app_list', args=['django_pgqueue'])}",
                file=file,
            )
            if password := reset_demo_user():
                print(f"Login      user demo, password {password}", file=file)
            print(f"Logs       {folder}/*.log\nPress Ctrl-C to stop.", file=file, flush=True)
            for second in count():
                cluster.check_workers()
                with defer_signals():  # An interrupted query could leave the connection unusable.
                    enqueue_traffic(second)
                time.sleep(1)
        cluster.stop_gracefully()  # Killed workers would be reported as dead in the next run.


def _is_port_in_use(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0
