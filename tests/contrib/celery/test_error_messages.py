"""The errors that Celery and kombu build from a task's arguments are stored and logged without the arguments."""

from collections.abc import Callable

import pytest

from .harness import Site

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("pool", ["processes", pytest.param("threads", marks=pytest.mark.nightly)])
def test_errors_do_not_quote_arguments(new_site: Callable[..., Site], pool: str) -> None:
    site = new_site("CELERY_IMPORTS = ['mysite.retrying']")
    worker = site.start_worker(f"--pool={pool}", "--interval=0.1")
    site.run("from mysite.retrying import exhausted")
    calls = {
        "retry": ["hunter1", "hunter2"],
        "eager": ["hunter3", "hunter4", "eager"],
        "own": ["hunter5", "hunter6", "own error"],
        # kombu reads these as tagged values.
        "type": [{"__type__": "unknown", "__value__": "hunter7"}, ""],
        "date": [{"__type__": "datetime", "__value__": "hunter8"}, ""],
    }
    messages, leaks = {}, {}
    for key, args in calls.items():
        result = site.call("exhausted.apply_async(args, task_id=key)", args=args, key=key)
        (failure,) = site.failures(site.wait_for_jobs(key)[0].id)
        assert result[0] == "FAILURE"
        messages[key] = failure.message
        if "hunter" in repr((failure, result, site.run("app.AsyncResult(key).traceback", key=key))):
            leaks[key] = failure.message
    worker.stop()
    assert worker.wait() == 0

    assert leaks == {}
    assert "hunter" not in worker.output
    assert messages["retry"] == "Can't retry exhausted[retry]"
    assert messages["eager"].startswith("Can't retry exhausted[")
    assert messages["own"] == "gave up, args: two"
    assert messages["type"] == messages["date"] == "A value is invalid or has an unknown type (ValueError)."
