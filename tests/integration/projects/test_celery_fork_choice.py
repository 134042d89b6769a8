"""A Celery project forks its children, unless their jobs could read each other's data."""

import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from textwrap import dedent, indent

import pytest

from .project import START_METHOD_PROBE, Project, add_celery, insert_jobs

pytestmark = [
    pytest.mark.startup,
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="Only Linux forks the children"),
]


class KeepAliveHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    def log_message(self, *args: object) -> None:
        pass


@pytest.fixture
def port() -> Iterator[int]:
    with ThreadingHTTPServer(("127.0.0.1", 0), KeepAliveHandler) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        yield server.server_port
        server.shutdown()


def in_worker_init(source: str) -> str:
    body = indent(dedent(source), "    ")
    return f"from celery import signals\n@signals.worker_init.connect\ndef start(**kwargs):\n{body}\n"


def run_probe(project: Project, source: str, *flags: str) -> tuple[str, str]:
    """Run a worker whose tasks module includes `source`. Return how its child was started, and its output."""
    add_celery(project)
    project.append("mysite/tasks.py", START_METHOD_PROBE)
    project.append(
        "mysite/tasks.py", "import logging.handlers, multiprocessing, socket, subprocess, threading\n"
    )
    project.append("mysite/tasks.py", source)
    insert_jobs(project, "probe")
    output = project.manage("runworker", "--batch", "-c1", *flags)
    return project.sql("SELECT result FROM django_pgqueue_job")[0][0], " ".join(output.split())


@pytest.mark.nightly_variants
@pytest.mark.parametrize("wrap", [str, in_worker_init], ids=["at import", "in worker_init"])
@pytest.mark.parametrize(
    ("value", "finding"),
    [
        ("subprocess.Popen(['cat'], stdin=-1, stdout=-1)", "a pipe is open"),
        ("socket.create_connection(('127.0.0.1', {port}))", "a connection to 127.0.0.1:{port} is open"),
        pytest.param("open('manage.py')", "manage.py' is open", marks=pytest.mark.nightly),
    ],
    ids=["pipe", "connection", "file"],
)
def test_children_are_spawned_beside_a_descriptor_that_jobs_read(
    project: Project, port: int, wrap, value: str, finding: str
) -> None:
    method, output = run_probe(project, wrap(f"global client; client = {value.format(port=port)}"))
    assert method == "spawned"
    assert finding.format(port=port) in output and "sends Celery's worker_init again" in output


def test_preload_forks_beside_a_pipe(project: Project) -> None:
    assert run_probe(project, "pipe = os.pipe()", "--preload")[0] == "forked"


@pytest.mark.compat
def test_children_are_forked_beside_threads_logs_and_shared_memory(project: Project, port: int) -> None:
    source = f"""
        global counter
        from django.db import connection

        def reread_configuration():
            while True:
                with open("manage.py") as file:
                    file.read()

        connection.ensure_connection()
        threading.Thread(target=reread_configuration, daemon=True).start()
        counter = multiprocessing.Value("i")
        logging.getLogger("shop").handlers = [
            logging.FileHandler("shop.log", "a+"),
            logging.handlers.QueueHandler(multiprocessing.Queue()),
            logging.handlers.SysLogHandler(("127.0.0.1", {port}), socktype=socket.SOCK_STREAM),
        ]
    """
    method, output = run_probe(project, in_worker_init(source))
    assert method == "forked" and "Traceback" not in output


def test_children_are_forked_without_the_connection_that_sentry_has_used(project: Project, port: int) -> None:
    source = f"""
        import psutil, sentry_sdk

        def count_connections():
            return sum(each.raddr[1:] == ({port},) for each in psutil.Process().net_connections())

        sentry_sdk.init("http://key@127.0.0.1:{port}/1", auto_enabling_integrations=False)
        sentry_sdk.capture_message("Starting")
        sentry_sdk.flush(60)
        assert count_connections() == 1
        os.register_at_fork(after_in_child=lambda: print("Inherited:", count_connections()))
    """
    method, output = run_probe(project, source)
    assert method == "forked" and "Inherited: 0" in output and "Inherited: 1" not in output


@pytest.mark.nightly_variants
@pytest.mark.parametrize(("extra", "method"), [("", "forked"), ("pipe = os.pipe()", "spawned")])
def test_metrics_server_from_worker_init_serves_the_metrics_of_jobs(
    project: Project, monkeypatch: pytest.MonkeyPatch, extra: str, method: str
) -> None:
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(project.folder))
    source = f"""
        from pathlib import Path
        from urllib.request import urlopen

        from celery import signals
        from prometheus_client import CollectorRegistry, Counter, multiprocess, start_http_server

        orders = Counter("orders", "Orders")
        {extra}

        @signals.worker_init.connect
        def serve(**kwargs):
            multiprocess.MultiProcessCollector(registry := CollectorRegistry())
            file = Path("port")
            port = int(file.read_text()) if file.exists() else 0
            server, _ = start_http_server(port, "127.0.0.1", registry)
            file.write_text(str(port or server.server_port))

        @signals.worker_process_init.connect
        def count(**kwargs):
            orders.inc()

        @signals.worker_shutdown.connect
        def scrape(**kwargs):
            print(urlopen(f"http://127.0.0.1:{{Path('port').read_text()}}").read().decode())
    """
    result, output = run_probe(project, source)
    assert result == method and "orders_total 1.0" in output


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("module", "wrap"), [("settings", str), ("tasks", in_worker_init)], ids=["at import", "in worker_init"]
)
def test_spawned_children_start_although_the_project_opens_a_port(
    project: Project, module: str, wrap
) -> None:
    source = """
        global pipe
        import os, pathlib, prometheus_client

        file = pathlib.Path("port")
        port = int(file.read_text()) if file.exists() else 0
        server, _ = prometheus_client.start_http_server(port, "127.0.0.1")
        file.write_text(str(port or server.server_port))
        pipe = os.pipe()
        print("Set up the rest.")
    """
    project.append(f"mysite/{module}.py", wrap(source))
    method, output = run_probe(project, "")
    assert method == "spawned" and "Traceback" not in output
    assert output.count("Set up the rest.") == 2
