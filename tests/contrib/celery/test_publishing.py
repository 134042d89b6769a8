"""Celery's messages become jobs, with their arguments, routes, priorities and times."""

import pytest

from .harness import Site

pytestmark = pytest.mark.slow


def test_task_runs_as_a_job_and_stores_its_result(each_site: Site) -> None:
    celery_id = each_site.run("add.delay(1, 2).id")

    assert each_site.wait_for_result(celery_id) == ("SUCCESS", 3)
    (job,) = each_site.jobs(celery_id)
    assert (job.task, job.queue, job.state) == ("celery:mysite.tasks.add", "celery", "done")
