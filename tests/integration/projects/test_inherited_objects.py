"""The objects that a project creates at import behave in forked children as they do in spawned ones."""

import gzip
import sys

import pytest

from .project import START_METHOD_PROBE, Project, add_celery, insert_jobs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.compat,
    pytest.mark.skipif(sys.platform != "linux", reason="Only Linux forks the children"),
]

start_methods = pytest.mark.parametrize(
    ("flags", "method"),
    [([], "forked"), pytest.param(["--no-preload"], "spawned", marks=pytest.mark.nightly)],
)


def run_jobs(project: Project, source: str, names: list[str], *flags: str) -> str:
    """Run these tasks of `source`, one at a time. Return how the children were started."""
    project.append("mysite/tasks.py", START_METHOD_PROBE)
    project.append("mysite/tasks.py", source)
    insert_jobs(project, "probe", *names)
    project.manage("runworker", "--batch", "-c1", *flags)
    return project.sql("SELECT result FROM django_pgqueue_job ORDER BY id")[0][0]


@pytest.mark.nightly_variants
@start_methods
@pytest.mark.parametrize("has_celery", [False, True])
def test_lines_that_jobs_append_to_open_files_are_written(
    project: Project, flags: list[str], method: str, has_celery: bool
) -> None:
    source = """
        import functools, gzip, sys

        from django.utils.functional import SimpleLazyObject

        lazy = SimpleLazyObject(lambda: sys.exit("A lazy object was evaluated."))
        text, binary, open_later = open("text", "a"), open("binary", "ab"), functools.cache(open)
        open_archive = functools.cache(lambda: gzip.open(f"{os.getpid()}.gz", "wt"))
        text.write(f"import {os.getpid()}\\n")

        @task
        def record():
            binary.write(b"order\\n")
            for file in (text, open_later("later", "a"), open_archive()):
                print("order", file=file)
    """
    if has_celery:
        add_celery(project)
    assert run_jobs(project, source, ["record"] * 5, "--max-tasks-per-child=2", *flags) == method
    for name in ("text", "binary", "later"):
        assert (project.folder / name).read_text().count("order\n") == 5
    assert (
        b"".join(gzip.decompress(each.read_bytes()) for each in project.folder.glob("*.gz")) == b"order\n" * 5
    )
    imports = [line for line in (project.folder / "text").read_text().splitlines() if line != "order"]
    assert len(imports) == len(set(imports)) > 0


@pytest.mark.nightly_variants
@pytest.mark.parametrize("flag", ["--pool=threads", "--no-preload"])
def test_files_from_the_import_are_written_after_the_exit_handlers(project: Project, flag: str) -> None:
    source = """
        import atexit, gzip

        files = open("audit", "a"), gzip.open("audit.gz", "at")

        @task
        def record():
            for file in files:
                print("order", file=file)
                atexit.register(print, "end", file=file)

        atexit.register(lambda: [print("exit", file=file) for file in files])
    """
    run_jobs(project, source, ["record"], flag)
    assert (project.folder / "audit").read_text().startswith("order\nend\nexit\n")
    assert gzip.decompress((project.folder / "audit.gz").read_bytes()).startswith(b"order\nend\nexit\n")


@pytest.mark.nightly_variants
@start_methods
@pytest.mark.parametrize("last", ["time_out", "outlast_shutdown"])
def test_lines_of_earlier_jobs_survive_the_interruption_of_a_later_one(
    project: Project, flags: list[str], method: str, last: str
) -> None:
    source = """
        import signal, time

        from django_pgqueue.models import Worker

        audit = open("audit", "a")

        @task
        def record():
            print("order", file=audit)

        @task(timeout=timedelta(seconds=0.5))
        def time_out():
            time.sleep(60)

        @task
        def outlast_shutdown():
            os.kill(Worker.objects.get().pid, signal.SIGTERM)
            time.sleep(60)
    """
    assert run_jobs(project, source, ["record", last], "--shutdown-timeout=1", *flags) == method
    assert (project.folder / "audit").read_text() == "order\n"


@pytest.mark.nightly_variants
@pytest.mark.parametrize("has_celery", [False, True])
def test_generators_of_the_project_make_the_worker_spawn(project: Project, has_celery: bool) -> None:
    source = """
        import random, time

        def build():
            generator = random.Random(42)
            generator.getrandbits(10_000_000)
            return generator

        seeded, from_clock = build(), random.Random(time.time_ns())

        @task
        def draw():
            return [seeded.random() == build().random(), from_clock.random()]
    """
    if has_celery:
        add_celery(project)
    assert run_jobs(project, source, ["draw"] * 2, "--max-tasks-per-child=1") == "spawned"
    first, second = (
        row[0] for row in project.sql("SELECT result FROM django_pgqueue_job WHERE task ~ 'draw'")
    )
    assert first[0] and second[0] and first[1] != second[1]


def test_forked_children_reseed_every_generator(project: Project) -> None:
    pytest.importorskip("numpy")
    source = """
        import random

        import numpy

        def build(seed):
            generators = [random.Random(seed), numpy.random.default_rng(seed), numpy.random.RandomState(seed)]
            return [each.random for each in generators if each.random()]

        functions = [*build(None), *build(42), numpy.random.random, random.random]

        @task
        def draw():
            return [each() for each in functions]
    """
    assert run_jobs(project, source, ["draw"] * 3, "--max-tasks-per-child=1", "--preload") == "forked"
    results = project.sql("SELECT result FROM django_pgqueue_job WHERE task ~ 'draw'")
    assert len({number for (numbers,) in results for number in numbers}) == 24


def test_process_that_a_job_forks_leaves_the_files_of_the_job_alone(project: Project) -> None:
    source = """
        import atexit, gzip, multiprocessing

        @task
        def export():
            with open("orders", "w") as plain, gzip.open("orders.gz", "wt") as compressed:
                for file in (plain, compressed):
                    print("header", file=file)
                # Newer versions of multiprocessing discard the exit handlers themselves.
                process = multiprocessing.get_context("fork").Process(target=atexit._clear)
                process.start()
                process.join()
    """
    run_jobs(project, source, ["export"])
    assert (project.folder / "orders").read_text() == "header\n"
    assert gzip.decompress((project.folder / "orders.gz").read_bytes()) == b"header\n"
