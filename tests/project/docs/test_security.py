"""The rights that docs/security.md grants are enough for each role, and none is too many."""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit
from uuid import uuid4

import psycopg
import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.core.management.base import CommandError
from django.db import DatabaseError, connection
from django.test import Client
from django.utils import timezone
from pytest_django.plugin import DjangoDbBlocker

from django_pgqueue import chain, group, operations, task
from django_pgqueue.db.readiness import obstacle
from django_pgqueue.models import Job, Schedule, Worker
from tests.support.stage import Stage
from tests.support.tools import session

PAGE = (Path(__file__).parents[3] / "docs/security.md").read_text()
CREATED, GRANTED = re.findall(r"```sql\n(.*?)```", PAGE, re.DOTALL)
ROLES = re.findall(r"CREATE ROLE shop_(\w+)", CREATED)
(TO_CREATE_TABLES,) = re.findall(r"^GRANT CREATE .*$", CREATED, re.MULTILINE)


class Right(NamedTuple):
    """A privilege on one thing, or membership in another role."""

    role: str
    privilege: str
    on: str

    def __str__(self) -> str:
        """Return what stands behind GRANT and REVOKE."""
        return f"{self.privilege}{self.on}"


def rights_of(role: str) -> Iterator[Right]:
    """Give each right that the page grants to a role by itself."""
    granted = re.findall(rf"GRANT ([\w, ]+?)(?:\s+ON\s+([^;]+?))? TO shop_{role};", CREATED + GRANTED)
    for privileges, things in granted:
        kind = "SEQUENCE " if "SEQUENCE" in things else ""
        for thing in re.findall(r"django_\w+", things) or [""]:
            for privilege in privileges.split(", "):
                yield Right(role, privilege, f" ON {kind}{thing}" if thing else "")


class Roles:
    """The roles of the page; under names of their own, for all databases of a server have the same."""

    def __init__(self, administrator: psycopg.Connection) -> None:
        self._suffix = uuid4().hex[:8]
        self._administrator = administrator

    def name(self, role: str) -> str:
        return f"shop_{role}_{self._suffix}"

    def named(self, sql: str) -> str:
        """Return statements of the page with the names of these roles."""
        return re.sub(rf"\bshop_({'|'.join(ROLES)})\b", lambda match: self.name(match[1]), sql)

    def run(self, sql: str) -> None:
        """Run statements of the page as the administrator, on the test database."""
        self._administrator.execute(self.named(sql))

    def address(self, role: str, url: str) -> str:
        """Return the address with which a role logs in."""
        parts = urlsplit(url)
        return parts._replace(netloc=f"{self.name(role)}@{parts.netloc.rpartition('@')[2]}").geturl()

    @contextmanager
    def logged_in(self, role: str) -> Iterator[None]:
        """Let this thread be the role for a while."""
        settings = connection.settings_dict
        before = settings["USER"]
        connection.close()
        settings["USER"] = self.name(role)
        try:
            yield
        finally:
            connection.close()
            settings["USER"] = before


@pytest.fixture(scope="module")
def roles(django_db_setup: None, django_db_blocker: DjangoDbBlocker) -> Iterator[Roles]:
    """Give the roles of the page, with their rights on the test database."""
    with django_db_blocker.unblock(), session("the administrator") as administrator:
        administrator.autocommit = True
        roles = Roles(administrator)
        roles.run(CREATED)
        roles.run(GRANTED)
        yield roles
        all_of_them = ", ".join(f"shop_{role}" for role in ROLES)
        roles.run(f"DROP OWNED BY {all_of_them}")
        roles.run(f"DROP ROLE {all_of_them}")


# What each role does


@task
def add(one: int, other: int = 0) -> int:
    return one + other


@task(unique_key="{key}", on_duplicate="replace")
def once_for(key: str) -> str:
    return key


@task(limit="{tenant}", concurrency=2)
def limited(tenant: int) -> None: ...


def enqueue() -> None:
    add.enqueue(1)
    limited.enqueue(42)
    add.using(run_after=timedelta(hours=1), headers={"tenant": "42"}).enqueue(1)


def read_a_result() -> None:
    assert add.get_result(add.enqueue(1).id).errors == []


def enqueue_many() -> None:
    add.enqueue_many([1, 2])


def enqueue_a_flow() -> None:
    chain(add.s(1), group(add.s(2), add.s(3))).enqueue()


def enqueue_a_duplicate() -> None:
    key = uuid4().hex
    assert once_for.enqueue(key).id == once_for.enqueue(key).id
    assert [result.existing for result in once_for.enqueue_many([key, uuid4().hex])] == [True, False]


def cancel() -> None:
    assert add.enqueue(1).cancel(by="anna")


def begin_to_work() -> None:
    if found := obstacle("default"):
        raise PermissionError(found)


def command(name: str) -> Callable[[], None]:
    """Return a function that runs a command, and raises what it says if it could not see everything."""

    def run() -> None:
        said = io.StringIO()
        try:
            call_command(name, stdout=said)
        except SystemExit as left:
            if left.code == 3:
                raise PermissionError(said.getvalue()) from None

    return run


def change_jobs() -> None:
    job = Job.objects.create(task="shop.tasks.none", state="failed", finished_at=timezone.now())
    assert operations.retry(job)
    assert operations.move(job, priority=5)
    assert operations.reschedule(job, run_after=timedelta(hours=1))
    assert operations.run_now(job)
    assert operations.cancel(job)
    assert operations.delete(job)


def tell_queues_and_limits() -> None:
    name = uuid4().hex
    operations.pause(name)
    operations.resume(name)
    operations.set_limit(name, concurrency=2)
    operations.clear_limit(name)


def change_schedules() -> None:
    name = uuid4().hex
    arguments = {"args": [], "kwargs": {"one": 1}}
    row = Schedule.objects.create(
        name=name, task=f"{__name__}.add", rule="0 3 * * *", time_zone="UTC", arguments=arguments
    )
    operations.disable_schedule(name)
    operations.enable_schedule(name)
    operations.run_schedule(name)
    row.delete()


def drain() -> None:
    operations.drain("box-1:1:a")


DUTIES: dict[str, list[Callable[[], None]]] = {
    "worker": [begin_to_work],
    "web": [enqueue, read_a_result, enqueue_many, enqueue_a_flow, enqueue_a_duplicate, cancel],
    "reader": [command("pgqueue_health"), command("pgqueue_status"), command("pgqueue_audit")],
    "operator": [change_jobs, tell_queues_and_limits, change_schedules, drain],
}


def refusal(role: str) -> str:
    """Return what the database says to the first duty that the role cannot do; nothing if it can do them all."""
    try:
        for duty in DUTIES[role]:
            duty()
    except (DatabaseError, CommandError, PermissionError) as error:
        return str(error)
    return ""


@pytest.fixture
def a_worker(transactional_db: None) -> None:
    Worker.objects.create(id="box-1:1:a", host="box-1", pid=1, concurrency=4, queues=["*"])


@pytest.mark.parametrize("role", DUTIES)
def test_each_role_can_do_its_work_and_not_without_any_of_its_rights(
    roles: Roles, a_worker: None, role: str
) -> None:
    rights = list(rights_of(role))
    assert rights
    needless = []
    with roles.logged_in(role):
        assert refusal(role) == ""
        for right in rights:
            roles.run(f"REVOKE {right} FROM shop_{role}")
            said = refusal(role)
            if not re.search("permission denied|lacks rights", said):
                needless.append((str(right), said))
            roles.run(f"GRANT {right} TO shop_{role}")
    assert needless == []


REFUSED = {
    "worker": ["DROP TABLE django_pgqueue_job", "TRUNCATE django_pgqueue_job", "CREATE TABLE mine (id int)"],
    "web": [
        "DELETE FROM django_pgqueue_job",
        "UPDATE django_pgqueue_queue SET paused_at = NULL",
        "INSERT INTO django_pgqueue_schedule DEFAULT VALUES",
        "DELETE FROM django_pgqueue_rejection",
        "SELECT FROM django_pgqueue_worker",
    ],
    "reader": [
        "INSERT INTO django_pgqueue_job (task) VALUES ('shop.tasks.none')",
        "DELETE FROM django_pgqueue_job",
    ],
    "operator": [
        "UPDATE django_pgqueue_rejection SET worker = ''",
        "INSERT INTO django_pgqueue_failure DEFAULT VALUES",
    ],
}


@pytest.mark.parametrize(("role", "statement"), [(role, each) for role in REFUSED for each in REFUSED[role]])
def test_what_a_role_should_not_do_is_refused(
    roles: Roles, transactional_db: None, role: str, statement: str
) -> None:
    with (
        roles.logged_in(role),
        pytest.raises(DatabaseError, match="permission denied|must be owner"),
        connection.cursor() as cursor,
    ):
        cursor.execute(statement)


def test_the_buttons_of_the_admin_work_for_its_role(roles: Roles, transactional_db: None) -> None:
    """Beside what Django's own pages write."""
    roles.run(
        "GRANT SELECT, INSERT, UPDATE, DELETE ON auth_group, auth_permission, auth_user, auth_user_groups,"
        " auth_user_user_permissions, django_admin_log, django_content_type, django_session TO shop_operator"
    )
    job = Job.objects.create(task="shop.tasks.none", state="failed", finished_at=timezone.now())
    client = Client()
    client.force_login(User.objects.create(username="boss", is_staff=True, is_superuser=True))
    with roles.logged_in("operator"):
        answer = client.post(f"/admin/django_pgqueue/job/{job.pk}/retry/", follow=True)
        assert answer.status_code == 200
        assert client.get("/admin/django_pgqueue/").status_code == 200
    job.refresh_from_db()
    assert job.state == "ready"


@pytest.mark.slow
def test_the_owner_of_the_tables_migrates_and_a_worker_works(
    roles: Roles, scratch: str, tmp_path: Path
) -> None:
    stage = Stage(scratch, tmp_path)

    def migrate(role: str) -> str:
        with stage.child("migrate", PGQUEUE_DATABASE_URL=roles.address(role, scratch)) as child:
            said, _ = child.communicate()
            return said.decode() if child.returncode else ""

    try:
        assert "permission denied for schema public" in migrate("migrate")
        stage.sql(roles.named(TO_CREATE_TABLES))
        assert migrate("migrate") == ""
        stage.sql(roles.named(GRANTED), url=roles.address("migrate", scratch))
        job = stage.enqueue("report_traces", url=roles.address("web", scratch))
        worker = stage.worker(env={"PGQUEUE_DATABASE_URL": roles.address("worker", scratch)})
        assert stage.wait_state(job, "done")["result"]["role"] == roles.name("worker")
        worker.stop()
        assert worker.wait() == 0
        assert "permission denied" not in worker.output
    finally:
        stage.close()
