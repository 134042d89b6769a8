"""PostgreSQL limits a timeout to 32 bits, and a statement to 65,535 parameters."""

from collections.abc import Callable

import pytest

from .crashes import start_worker
from .harness import Site

pytestmark = pytest.mark.slow

MANY = 66_000
SERVER_SIDE_BINDING = "DATABASES['default']['OPTIONS']['server_side_binding'] = True"


@pytest.mark.nightly_variants
@pytest.mark.parametrize(("days", "pool"), [(30, "processes"), (365, "processes"), (365, "threads")])
def test_task_completes_under_a_very_long_lease(
    new_site: Callable[..., Site], key: str, days: int, pool: str
) -> None:
    site = new_site(f"import datetime; TASKS['default']['OPTIONS']['LEASE'] = datetime.timedelta({days})")
    worker = start_worker(site, pool=pool, slots=1)

    assert site.call("(write_transactional.s(key) | add.si(1, 2)).delay()", key=key) == ("SUCCESS", 3)

    worker.stop()
    assert worker.wait() == 0 and "Traceback" not in worker.output, worker.output
    assert site.count_rows(key) == 1


@pytest.mark.nightly
def test_purge_cancels_more_jobs_than_a_statement_has_parameters(new_site: Callable[..., Site]) -> None:
    site = new_site(SERVER_SIDE_BINDING)
    site.run("add.delay(1, 2).id")
    site.sql(
        """INSERT INTO django_pgqueue_job (task, queue, headers, payload)
           SELECT task, queue, jsonb_build_object('external_id', n::text), payload #- '{kwargs}'
           FROM django_pgqueue_job, generate_series(2, %s) AS n""",
        MANY,
    )

    assert site.run("app.control.purge()") == MANY
    assert site.sql("SELECT state, count(*) FROM django_pgqueue_job GROUP BY state") == [("cancelled", MANY)]


@pytest.mark.nightly
def test_revoke_takes_more_ids_than_a_statement_has_parameters(new_site: Callable[..., Site]) -> None:
    site = new_site(f"{SERVER_SIDE_BINDING}; del CELERY_RESULT_BACKEND")

    site.run("app.control.revoke([str(number) for number in range(count)])", count=MANY)

    assert site.sql("SELECT count(*) FROM django_pgqueue_revocation") == [(MANY,)]
