"""The queue works in projects whose settings differ from those of the test project."""

from importlib.util import find_spec

import pytest

from .project import Project

pytestmark = pytest.mark.slow

ONLY_THE_QUEUE = """
    INSTALLED_APPS = ["django_pgqueue"]
    MIDDLEWARE = []
    TEMPLATES[0]["OPTIONS"] = {}
    ROOT_URLCONF = "mysite.metrics"
"""
METRICS_URLS = """
    from django.urls import path

    from django_pgqueue.views import MetricsView

    urlpatterns = [path("metrics/", MetricsView.as_view(token="secret"))]
"""
PRODUCTION_LOGGING = """
    import django_pgqueue.log  # Creates the queue's loggers before Django applies LOGGING.

    DEBUG = False
    ALLOWED_HOSTS = ["localhost"]
    LOGGING = {
        "version": 1,
        "disable_existing_loggers": True,
        "formatters": {"verbose": {"format": "%(levelname)s %(name)s %(message)s"}},
        "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "verbose"}},
        "root": {"level": "INFO", "handlers": ["console"]},
    }
"""
CUSTOM_USER_AND_SITE = """
    INSTALLED_APPS[0] = "django.contrib.admin.apps.SimpleAdminConfig"
    INSTALLED_APPS += ["accounts"]
    AUTH_USER_MODEL = "accounts.User"
    DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
    ROOT_URLCONF = "accounts.urls"
"""
USER_MODEL = """
    import uuid

    from django.contrib.auth.models import AbstractBaseUser, PermissionsMixin
    from django.db import models

    class User(AbstractBaseUser, PermissionsMixin):
        id = models.UUIDField(primary_key=True, default=uuid.uuid4)
        email = models.EmailField(unique=True)
        is_staff = True
        USERNAME_FIELD = "email"
"""
ADMIN_SITE = """
    from django.contrib import admin
    from django.urls import path

    from django_pgqueue.admin import DashboardAdmin, JobAdmin
    from django_pgqueue.models import Dashboard, Job

    site = admin.AdminSite(name="operations")
    site.register(Dashboard, DashboardAdmin)
    site.register(Job, JobAdmin)
    urlpatterns = [path("admin/", site.urls)]
"""
PROJECTS = {
    "defaults": {},
    "only the queue": {"mysite/settings.py": ONLY_THE_QUEUE, "mysite/metrics.py": METRICS_URLS},
    "production logging": {"mysite/settings.py": PRODUCTION_LOGGING},
    "custom user and admin site": {
        "mysite/settings.py": CUSTOM_USER_AND_SITE,
        "accounts/__init__.py": "",
        "accounts/models.py": USER_MODEL,
        "accounts/urls.py": ADMIN_SITE,
    },
}

RENDER_AND_ENQUEUE = """
    from django.template import engines
    from mysite.tasks import fail, succeed

    print(engines["django"].from_string("{{ 1|add:2 }}").render())
    succeed.enqueue()
    fail.enqueue()
"""
USE_ADMIN = """
    from django.contrib.auth import get_user_model
    from django.test import Client

    User, client = get_user_model(), Client(headers={"host": "localhost"})
    user = User(is_superuser=True, **{User.USERNAME_FIELD: "ada@example.com"})
    user.is_staff = True
    user.save()
    client.force_login(user)
    for page in ("", "job/", "job/2/change/"):
        html = client.get(f"/admin/django_pgqueue/{page}").text
        assert "mysite.tasks.fail" in html.replace("<wbr>", ""), page
    client.post("/admin/django_pgqueue/job/", {"action": "retry_jobs", "_selected_action": 2, "post": "yes"})
"""
USE_EVERYTHING_ELSE = """
    import pkgutil
    from importlib import import_module

    from django.core.management import call_command
    from django.test import Client

    import django_pgqueue

    for module in pkgutil.walk_packages(django_pgqueue.__path__, "django_pgqueue.", onerror=print):
        if not module.name.startswith("django_pgqueue.admin"):
            import_module(module.name)
    client = Client(headers={"host": "localhost"})
    assert client.get("/metrics/").status_code == 401
    assert b"pgqueue_failed_jobs" in client.get("/metrics/", headers={"authorization": "Bearer secret"}).content
    for command in ("status", "jobs explain 2", "jobs list --state failed", "schedules list", "prune", "jobs retry 2"):
        call_command("pgqueue", *command.split())
"""


@pytest.fixture
def project(tmp_path, scratch: str) -> Project:
    """Return a new project with an empty database, because the migrations must work with its settings too."""
    return Project(tmp_path, scratch)


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["threads", "processes"])
@pytest.mark.parametrize("name", PROJECTS)
def test_jobs_run_and_failures_are_logged(project: Project, name: str, pool: str) -> None:
    for path, source in PROJECTS[name].items():
        project.append(path, source)
    if "accounts/models.py" in PROJECTS[name]:
        project.manage("makemigrations", "accounts")
    assert "no issues" in project.manage("check")
    project.manage("migrate")
    assert project.shell(RENDER_AND_ENQUEUE).splitlines()[0] == "3"

    output = project.manage("runworker", "--pool", pool, "--concurrency", "1", "--max-tasks", "3")

    assert project.sql("SELECT state FROM django_pgqueue_job ORDER BY id") == [("done",), ("failed",)]
    assert "The task has run." in output
    assert "Job 1 (mysite.tasks.succeed): done" in output
    retry, permanent = output.split("attempt 2 of 2 failed permanently: LookupError: no such order\n")
    assert retry.count("attempt 1 of 2 failed: LookupError: no such order") == 1
    assert f"(raised in {project.folder}/mysite/tasks.py, line 14)" in retry
    assert permanent.startswith("Traceback (most recent call last):")
    assert ("Traceback (most recent call last):" in retry) == (name != "production logging")  # With DEBUG.

    project.shell(USE_EVERYTHING_ELSE if name == "only the queue" else USE_ADMIN)
    assert project.sql("SELECT state FROM django_pgqueue_job WHERE id = 2") == [("ready",)]


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["threads", "processes"])
def test_printed_line_reaches_pipe_while_worker_is_running(project: Project, pool: str) -> None:
    project.manage("migrate")
    project.shell("from mysite.tasks import succeed; succeed.enqueue()")
    with project.start("runworker", "--pool", pool, "--concurrency", "1", "-v", "0") as worker:
        try:
            # This reads until the line arrives. Django 6 logs the task's start first.
            assert "The task has run.\n" in worker.stdout
            assert worker.poll() is None
        finally:
            worker.terminate()


TENANT_SETTINGS = """
    INSTALLED_APPS = SHARED_APPS = ["django_tenants", "customers", *INSTALLED_APPS]
    TENANT_APPS = ["django.contrib.contenttypes"]
    TENANT_MODEL, TENANT_DOMAIN_MODEL = "customers.Customer", "customers.Domain"
    DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
    DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
"""
TENANT_MODELS = """
    from django_tenants.models import DomainMixin, TenantMixin

    class Customer(TenantMixin): ...

    class Domain(DomainMixin): ...
"""


def test_creating_tenant_with_old_code_keeps_new_schedule_enabled(project: Project) -> None:
    project.append("mysite/settings.py", TENANT_SETTINGS)
    project.append("customers/__init__.py", "")
    project.append("customers/models.py", TENANT_MODELS)
    project.manage("makemigrations", "customers")
    project.manage("migrate")
    (project.folder / "mysite/tasks.py").write_text("")

    project.shell("from customers.models import Customer; Customer(schema_name='north').save()")

    assert project.sql("SELECT count(*) > 0 FROM north.django_migrations") == [(True,)]
    assert project.sql("SELECT name, enabled FROM django_pgqueue_schedule") == [("leap day", True)]


@pytest.mark.parametrize("tenant_apps", [[], pytest.param(["django_pgqueue"], marks=pytest.mark.nightly)])
def test_tenant_can_be_created_in_a_transaction(project: Project, tenant_apps: list[str]) -> None:
    """The admin saves a new tenant, and so migrates its schema, inside `atomic()`."""
    project.append("mysite/settings.py", TENANT_SETTINGS)
    project.append("mysite/settings.py", f"TENANT_APPS += {tenant_apps}")
    project.append("customers/__init__.py", "")
    project.append("customers/models.py", TENANT_MODELS)
    project.manage("makemigrations", "customers")
    project.manage("migrate")

    project.shell(
        """
        from django.db import transaction
        from customers.models import Customer

        with transaction.atomic():
            Customer(schema_name="north").save()
        """
    )

    assert project.sql("SELECT schema_name FROM customers_customer") == [("north",)]
    indexes = project.sql(
        "SELECT schemaname FROM pg_indexes WHERE indexname = 'pgqueue_job_turns' ORDER BY 1"
    )
    assert indexes == [("north",)] * len(tenant_apps) + [("public",)]


RESERVED_TENANT_TASK = """
    from django.db import connection

    @task(takes_context=True, max_attempts=1)
    def visit_tenant(context):
        schema = connection.schema_name
        connection.set_schema("north")
        connection.cursor().execute("SELECT 1")
        return [schema, context.claimed_job.lease.is_reserved]
"""


@pytest.mark.nightly_variants
@pytest.mark.parametrize(("pool", "limits_set_calls"), [("threads", False), ("processes", True)])
def test_reserved_jobs_start_in_the_shared_schema(
    project: Project, pool: str, limits_set_calls: bool
) -> None:
    """Only django-tenants puts that schema on the search path."""
    project.append("mysite/settings.py", TENANT_SETTINGS)
    project.append(
        "mysite/settings.py", f"PUBLIC_SCHEMA_NAME, TENANT_LIMIT_SET_CALLS = 'shared', {limits_set_calls}"
    )
    project.append("mysite/tasks.py", RESERVED_TENANT_TASK)
    project.append("customers/__init__.py", "")
    project.append("customers/models.py", TENANT_MODELS)
    project.sql("SELECT 1; CREATE SCHEMA shared; CREATE SCHEMA north")
    project.manage("makemigrations", "customers")
    project.manage("migrate")
    project.shell("from mysite.tasks import visit_tenant; visit_tenant.enqueue_many([()] * 100)")

    output = project.manage("runworker", "--batch", "--concurrency=1", f"--pool={pool}")

    assert "could not be saved" not in output
    results = project.sql("SELECT DISTINCT state, result FROM shared.django_pgqueue_job ORDER BY result")
    assert results == [("done", ["shared", False]), ("done", ["shared", True])]


TENANT_TASKS = """
    from django.db import connection
    from psycopg import connect

    def read_schema():
        with connection.cursor() as cursor:
            cursor.execute("SELECT current_schema(), pg_backend_pid()")
            return [connection.schema_name, *cursor.fetchone()]

    @task
    def report():
        return read_schema()

    @task
    def select_tenant(runs_query):
        connection.set_schema("north")
        return read_schema() if runs_query else None

    @task(takes_context=True, max_attempts=1)
    def complete_after_disconnect(context):
        connection.set_schema("north")
        connection.cursor().execute('SELECT 1 FROM "django_content_type"')
        with connect(**connection.get_connection_params()) as other:
            other.execute("SELECT pg_terminate_backend(%s, 30000)", [connection.connection.info.backend_pid])
        with context.complete() as completion:
            completion.result = read_schema()

    @task(takes_context=True, max_attempts=1)
    def continue_after_lost_commit_reply(context):
        def commit_and_disconnect():
            del connection.commit
            connection.commit()
            connection.cursor().execute("SELECT 1 FROM django_pgqueue_job WHERE pg_terminate_backend(pg_backend_pid())")

        connection.set_schema("north")
        with context.complete():
            connection.commit = commit_and_disconnect
        print("After the commit:", read_schema()[:2])
"""


@pytest.mark.nightly_variants
@pytest.mark.parametrize(
    ("pool", "settings"),
    [
        ("threads", ""),
        ("processes", "TENANT_LIMIT_SET_CALLS = True"),
        ("threads", 'DATABASES["default"]["OPTIONS"] = {"pool": {"min_size": 1, "max_size": 1}}'),
    ],
)
def test_tenant_survives_reconnection_and_does_not_reach_next_job(
    project: Project, pool: str, settings: str
) -> None:
    project.append("mysite/settings.py", TENANT_SETTINGS)
    project.append("mysite/settings.py", settings)
    project.append("mysite/tasks.py", TENANT_TASKS)
    project.append("customers/__init__.py", "")
    project.append("customers/models.py", TENANT_MODELS)
    project.manage("makemigrations", "customers")
    project.manage("migrate")
    project.shell(
        """
        from customers.models import Customer
        from django_pgqueue import Limit
        from mysite.tasks import *

        Customer(schema_name="north").save()
        one_at_a_time = Limit("tenants", concurrency=1)
        for runs_query in (True, False):
            select_tenant.using(limit=one_at_a_time).enqueue(runs_query)
            report.using(limit=one_at_a_time).enqueue()
        complete_after_disconnect.using(limit=one_at_a_time).enqueue()
        continue_after_lost_commit_reply.using(limit=one_at_a_time).enqueue()
        """
    )

    # Slots use Django's pool only if they outnumber it.
    slots = "2" if "max_size" in settings else "1"
    output = project.manage("runworker", "--batch", "--concurrency", slots, "--pool", pool)

    assert "After the commit: ['north', 'north']" in output
    *results, reconnected, _ = (
        result for (result,) in project.sql("SELECT result FROM django_pgqueue_job ORDER BY id")
    )
    pid = results[0][2]
    assert results == [["north", "north", pid], ["public", "public", pid], None, ["public", "public", pid]]
    assert reconnected[:2] == ["north", "north"]
    assert reconnected[2] != pid


PGSCHEMAS_SETTINGS = """
    DATABASES["default"]["ENGINE"] = "django_pgschemas.postgresql"
    PGSCHEMAS_LIMIT_SET_CALLS = True
    TENANTS = {"public": {"APPS": INSTALLED_APPS}, "north": {"APPS": []}}
"""
PGSCHEMAS_TASKS = """
    from django.db import connection
    from django_pgschemas.schema import Schema

    @task
    def read_schema():
        with Schema.create("north"), connection.cursor() as cursor:
            cursor.execute("SELECT current_schema()")
            return cursor.fetchone()[0]
"""


@pytest.mark.nightly_variants
@pytest.mark.parametrize("pool", ["threads", "processes"])
def test_backend_that_remembers_its_search_path_uses_it_in_every_job(project: Project, pool: str) -> None:
    project.append("mysite/tasks.py", PGSCHEMAS_TASKS)
    project.manage("migrate")
    project.append("mysite/settings.py", PGSCHEMAS_SETTINGS)
    project.shell(
        """
        from mysite.tasks import *

        connection.cursor().execute("CREATE SCHEMA north")
        for _ in range(3):
            read_schema.enqueue()
        """
    )

    project.manage("runworker", "--batch", "--concurrency", "1", "--pool", pool)

    assert project.sql("SELECT result FROM django_pgqueue_job") == [("north",)] * 3


PGSCHEMAS_TENANT_SETTINGS = """
    INSTALLED_APPS = ["django_pgschemas", "customers", *INSTALLED_APPS]
    DATABASES["default"]["ENGINE"] = "django_pgschemas.postgresql"
    DATABASE_ROUTERS = ["django_pgschemas.routers.TenantAppsRouter"]
    TENANTS = {
        "public": {"APPS": ["customers", "django_pgqueue", "django.contrib.contenttypes"]},
        "default": {
            "TENANT_MODEL": "customers.Customer",
            "APPS": ["django.contrib.auth", "django.contrib.sessions", "django.contrib.admin"],
            "URLCONF": "mysite.urls",
        },
    }
"""


@pytest.mark.nightly
def test_pgschemas_tenant_can_be_created_in_a_transaction(project: Project) -> None:
    project.append("mysite/settings.py", PGSCHEMAS_TENANT_SETTINGS)
    project.append("customers/__init__.py", "")
    project.append(
        "customers/models.py",
        "from django_pgschemas.models import TenantModel\nclass Customer(TenantModel): ...",
    )
    project.manage("makemigrations", "customers", "--skip-checks")
    project.manage("migrate", "--schema=public")

    project.shell(
        """
        from django.db import transaction
        from customers.models import Customer

        with transaction.atomic():
            Customer(schema_name="north").save()
        """
    )

    assert project.sql("SELECT count(*) > 0 FROM north.django_migrations") == [(True,)]


UNIQUE_KEY_TASKS = """
    @task(unique_key="order-{order_id}")
    def invoice(order_id, amount=0): ...

    @task(unique_key=lambda key: key)
    def keyed(key): ...
"""
UNIQUE_KEY_CALLS = """
        from asgiref.sync import async_to_sync
        from django_pgqueue.testing import assert_enqueued
        from mysite.tasks import *

        for amount, schema in enumerate(["north", "south", "public"]):
            with in_schema(schema):
                first = invoice.enqueue(1, amount)
                assert not first.existing
                assert async_to_sync(invoice.aenqueue)(1).id == invoice.enqueue_many([1])[0].id == first.id
                assert invoice.using(on_duplicate="replace").enqueue(1, amount).id == first.id
                assert_enqueued(invoice.using(unique_key="order-1"), 1, amount)
                assert invoice.get_result(first.id).task.unique_key == "order-{order_id}"
                result = keyed.enqueue("k")
                assert keyed.get_result(result.id).task.enqueue("k").id == result.id
                assert not keyed.enqueue("k" * 255).existing
                assert not keyed.enqueue("[north] k").existing
"""


@pytest.mark.nightly_variants
@pytest.mark.parametrize("library", ["django_tenants", "django_pgschemas"])
def test_tenants_do_not_share_unique_keys(project: Project, library: str) -> None:
    if find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    project.append("mysite/tasks.py", UNIQUE_KEY_TASKS)
    if library == "django_tenants":
        project.append("mysite/settings.py", TENANT_SETTINGS)
        project.append("customers/__init__.py", "")
        project.append("customers/models.py", TENANT_MODELS)
        project.manage("makemigrations", "customers")
        setup = "from django_tenants.utils import schema_context as in_schema"
        project.manage("migrate")
    else:
        project.manage("migrate")
        project.append("mysite/settings.py", PGSCHEMAS_SETTINGS)
        setup = "from django_pgschemas.schema import Schema; in_schema = Schema.create"

    project.shell(f"\n        {setup}{UNIQUE_KEY_CALLS}")

    assert project.sql(
        "SELECT unique_key, payload -> 'args' FROM django_pgqueue_job WHERE task ~ 'invoice' ORDER BY id"
    ) == [("[north] order-1", [1, 0]), ("[south] order-1", [1, 1]), ("order-1", [1, 2])]
