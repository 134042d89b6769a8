"""Helpers that start workers behind a proxy, or with a given pool."""

import re
from contextlib import closing
from http.client import HTTPConnection

import pytest

from testproject.lab.proxy import Proxy
from tests.support.harness import ProcessHarness, Worker

pools = pytest.mark.parametrize("pool", [pytest.param("processes", marks=pytest.mark.slow), "threads"])


def start_proxied_worker(harness: ProcessHarness, proxy: Proxy, *flags: str, **kwargs: object) -> Worker:
    """Start a worker that reaches the server only through the proxy, by TCP."""
    params = proxy.target.params
    url = f"postgres://{params['user']}@127.0.0.1:{params['port']}/{params['dbname']}?sslmode=disable&gssencmode=disable"
    return harness.worker(*flags, env={"PGQUEUE_DATABASE_URL": url}, **kwargs)


def probe(worker: Worker, path: str) -> int:
    """Return the HTTP status of one of the worker's health probes."""
    (address,) = re.findall(r"http://(\S+)/readyz", worker.output)
    with closing(HTTPConnection(address, timeout=10)) as client:
        client.request("GET", path)
        return client.getresponse().status


def start_worker(
    harness: ProcessHarness, pool: str, slots: int, shutdown_timeout: float = 0, **options
) -> Worker:
    """Start a worker whose leases outlast the test. By default, a shutdown interrupts its jobs immediately."""
    flags = f"--pool {pool} --concurrency {slots} --shutdown-timeout {shutdown_timeout} --lease 60"
    return harness.worker(*flags.split(), **options)
