"""Every job rounds as its task does in a new process, whichever job has imported a module first."""

import subprocess
import sys
from textwrap import dedent

import pytest

pytestmark = pytest.mark.slow

HEADER = """
import decimal
from typing import TYPE_CHECKING
from django_pgqueue import task

def describe():
    context = decimal.getcontext()
    return f"{context.rounding} {context.prec} {context.traps[decimal.FloatOperation]}"
"""
TASK = """
@task
def run():
    description = describe()
    decimal.getcontext().prec = 3
    return description
"""
HALF_UP = "decimal.getcontext().rounding = decimal.ROUND_HALF_UP"
MODULES = {
    "lazy": """
        @task
        def run():
            from . import billing, tax
            return describe()
    """,
    "billing": f"from . import plain\n{HALF_UP}{TASK}",
    "tax": f"{HALF_UP}\nimport copy\nSAVED = copy.deepcopy(decimal.getcontext()){TASK}",
    "plain": f"if TYPE_CHECKING:\n    import rounding.tax\ndef unused():\n    import rounding.tax{TASK}",
    "invoices": f"from .billing import HALF\ndecimal.getcontext().traps[decimal.FloatOperation] = True{TASK}",
    "reports": """
        decimal.setcontext(decimal.Context(prec=9, rounding=decimal.ROUND_DOWN))

        @task
        async def run():
            return describe()
    """,
}
CALL = """
import sys, django, importlib
django.setup()
print(importlib.import_module(sys.argv[1]).run.call())
"""


@pytest.mark.parametrize("pool", ["processes", "threads"])
def test_job_has_settings_of_its_own_imports(harness, tmp_path, pool):
    (package := tmp_path / "rounding").mkdir()
    (package / "__init__.py").touch()
    for name, source in MODULES.items():
        (package / f"{name}.py").write_text(f"{HEADER}HALF = 0.5\n{dedent(source)}")
    env = {"PYTHONPATH": str(tmp_path)}
    expected = {
        name: subprocess.check_output(
            [sys.executable, "-c", CALL, f"rounding.{name}"], env=harness.environment | env, text=True
        ).strip()
        for name in MODULES
    }
    assert len({*expected.values()}) == 4
    settings = {"tasks": {"TASK_MODULES": ["rounding"]}}
    harness.worker("--pool", pool, "--concurrency", "1", "--lease", "60", settings=settings, env=env)
    for name in [*MODULES] * 2:
        job_id = harness.enqueue(f"rounding.{name}.run")
        harness.wait_state(job_id, "done")
        assert (name, harness.job(job_id)["result"]) == (name, expected[name])
