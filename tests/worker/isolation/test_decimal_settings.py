"""Every job starts with the `decimal` context of the worker's start, and no later import can change it."""

import decimal
import sys
from importlib import import_module
from textwrap import dedent

import pytest
from django.core.exceptions import ImproperlyConfigured

HEADER = """
import decimal
from django_pgqueue import task

def describe():
    context = decimal.getcontext()
    return f"{context.rounding} {context.prec}"
"""
MODULES = {
    "__init__": "decimal.getcontext().rounding = decimal.ROUND_HALF_UP",
    "same": "decimal.getcontext().rounding = decimal.ROUND_HALF_UP\nTHIRD = decimal.Decimal(1) / 3",
    "tax": "decimal.getcontext().prec = 3",
    "jobs": """
        def load_tax():
            from . import tax

        @task
        def disturb():
            decimal.getcontext().prec = 3
            from . import same
            return f"{describe()} {len(str(same.THIRD))}"

        @task
        def report():
            return describe()

        @task
        async def report_async():
            return describe()

        @task
        def import_late():
            decimal.getcontext().prec = 3
            try:
                load_tax()
            except Exception as error:
                return str(error)
    """,
}


@pytest.fixture
def package(tmp_path):
    (package := tmp_path / "rounding").mkdir()
    for name, source in MODULES.items():
        (package / f"{name}.py").write_text(f"{HEADER}\n{dedent(source)}")
    return package


@pytest.mark.slow
@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_jobs_start_with_the_settings_of_the_start_and_later_imports_are_refused(harness, package, pool):
    def run(name):
        job_id = harness.enqueue(f"rounding.jobs.{name}")
        harness.wait_state(job_id, "done")
        return harness.job(job_id)["result"]

    settings, env = {"tasks": {"TASK_MODULES": ["rounding"]}}, {"PYTHONPATH": str(package.parent)}
    harness.worker("--pool", pool, "--concurrency", "1", "--lease", "60", settings=settings, env=env)
    for _ in range(2):
        refusal = run("import_late")
        assert refusal and "rounding.tax" in refusal and "ready()" in refusal
        assert run("disturb") == "ROUND_HALF_UP 3 30"
        assert run("report") == run("report_async") == "ROUND_HALF_UP 28"


@pytest.mark.parametrize(
    "change",
    [
        "decimal.getcontext().prec = 3",
        "decimal.getcontext().traps[decimal.FloatOperation] = True",
        "decimal.setcontext(decimal.ExtendedContext)",
    ],
)
def test_change_is_refused_only_while_the_process_runs_jobs(tmp_path, monkeypatch, settings, change):
    from django_pgqueue.worker.isolation.decimal_settings import refuse_decimal_changes_by_imports

    (tmp_path / "late_money.py").write_text(f"import decimal\n{change}")
    monkeypatch.syspath_prepend(tmp_path)
    settings.ROOT_URLCONF = "late_money"
    with decimal.localcontext():
        before = repr(decimal.getcontext())
        with refuse_decimal_changes_by_imports(), pytest.raises(ImproperlyConfigured, match="late_money"):
            import_module("late_money")
        assert repr(decimal.getcontext()) == before
        import_module("late_money")
    del sys.modules["late_money"]
