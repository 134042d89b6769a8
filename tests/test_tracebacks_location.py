"""The log and the admin name the same line for a failure."""

import pytest

from django_pgqueue.tracebacks import find_task_line, format_exception_as_text


@pytest.mark.parametrize("path", ["/srv/shop/tasks.py", "/venv/site-packages/shop/tasks.py"])
def test_error_in_a_library_is_located_in_the_task(path: str) -> None:
    names: dict = {}
    exec(compile("def get(): raise OSError", "/venv/site-packages/client.py", "exec"), names)
    exec(compile("try: get()\nexcept OSError as caught: error = caught", path, "exec"), names)
    failure = format_exception_as_text(names["error"])
    assert failure.location == f"{path}, line 1"
    assert find_task_line(failure.traceback) == (path, "1")
