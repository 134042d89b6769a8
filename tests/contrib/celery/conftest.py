"""Fixtures that run the project in `mysite`.

Processes take seconds to start, so most tests share a site, and keep their notes and rows apart with `key`.
"""

import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from uuid import uuid4

import pytest

from testproject.lab.waiting import until

from .harness import TIMEOUT, Site, create_database, open_new_site, open_site

collect_ignore = ["mysite"]

SHARED_SETTINGS = """
    from kombu import Exchange, Queue

    CELERY_ACCEPT_CONTENT = ["json", "pickle", "reversed"]
    CELERY_TASK_ROUTES = {"mysite.tasks.routed": {"queue": "reports"}}
    CELERY_TASK_QUEUES = [
        Queue("celery"),
        Queue("feeds", Exchange("media", "topic"), routing_key="feed.#"),
        Queue("images", Exchange("media", "topic"), routing_key="*.image"),
    ]
"""


@pytest.fixture(scope="package")
def template(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Yield the name of a database that has the project's tables."""
    with create_database() as name:
        with open_site(tmp_path_factory.mktemp("template"), name) as site:
            site.manage("migrate", "--run-syncdb", "--skip-checks")
        yield name


@pytest.fixture
def new_site(tmp_path_factory: pytest.TempPathFactory, template: str) -> Iterator[Callable[..., Site]]:
    """Yield a function that takes optional settings, and returns a site that has no jobs and no processes yet."""
    with ExitStack() as sites:
        yield lambda settings="": sites.enter_context(open_new_site(tmp_path_factory, template, settings))


@pytest.fixture(scope="package")
def site(tmp_path_factory: pytest.TempPathFactory, template: str) -> Iterator[Site]:
    """Yield the shared site whose worker has two child processes, and serves every queue except "unserved"."""
    with open_new_site(tmp_path_factory, template, SHARED_SETTINGS) as site:
        site.start_worker("--exclude-queues=unserved", "--interval=0.1")
        yield site


@pytest.fixture(scope="package")
def thread_site(tmp_path_factory: pytest.TempPathFactory, template: str) -> Iterator[Site]:
    """Yield a shared site like `site`, whose worker uses threads."""
    with open_new_site(tmp_path_factory, template, SHARED_SETTINGS) as site:
        site.start_worker("--exclude-queues=unserved", "--interval=0.1", "--pool=threads")
        yield site


@pytest.fixture(params=["site", "thread_site"], ids=["processes", "threads"])
def each_site(request: pytest.FixtureRequest) -> Site:
    """Return the shared site of each pool in turn."""
    return request.getfixturevalue(request.param)


@pytest.fixture
def key() -> str:
    """Return a string that no other test uses, for notes, gates, rows and Celery IDs."""
    return uuid4().hex


@pytest.fixture
def redis_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Start Redis, and yield its URL as a result backend. Only nightly tests can rely on the server."""
    pytest.importorskip("redis")
    if not (server := shutil.which("redis-server")):
        pytest.skip("redis-server is not on the PATH")
    folder = tmp_path_factory.mktemp("redis")
    with subprocess.Popen(
        [server, "--port", "0", "--unixsocket", "socket", "--save", ""], cwd=folder
    ) as redis:
        try:
            until((folder / "socket").exists, lambda: "Redis has started", within=TIMEOUT)
            yield f"redis+socket://{folder}/socket"
        finally:
            redis.kill()
