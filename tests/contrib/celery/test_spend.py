"""A Celery task can use `spend()`, even without `acks_late`."""

import pytest

from .crashes import start_worker
from .harness import open_new_site

pytestmark = pytest.mark.slow


def test_task_waits_for_its_quota(tmp_path_factory: pytest.TempPathFactory, template: str, key: str) -> None:
    with open_new_site(tmp_path_factory, template, "CELERY_IMPORTS = ['mysite.spending']") as site:
        start_worker(site, pool="processes", wait=False)
        site.run("from mysite.spending import spend")
        site.run("spend.delay(key).id", key=key)
        site.wait_until(lambda: site.events(key) == ["spent"] * 3, "the task has spent three times")
