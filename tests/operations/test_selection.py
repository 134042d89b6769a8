"""Tests that an operation changes the jobs that were selected, and no others."""

from collections.abc import Callable
from typing import Any

import pytest
from django.db import IntegrityError, connection, models, transaction
from django.db.models import F, Max
from django.db.models.signals import post_delete
from django.test.utils import isolate_apps

from django_pgqueue import operations
from django_pgqueue.models import Job, Schedule
from testproject.shop.models import Order
from testproject.shop.tasks import echo
from tests.support.concurrency import before_first_lock
from tests.support.jobs import claim_one, new_job, new_jobs, row

pytestmark = pytest.mark.django_db(transaction=True)


def test_cancelling_a_queryset_skips_a_job_that_has_started_since() -> None:
    running, started, ready = new_jobs(3)
    claim_one()
    with before_first_lock(claim_one):
        result = operations.cancel(Job.objects.all())
    assert result.skipped == {"has started since it was selected": 1}
    assert [bool(row(pk).cancel_requested_at) for pk in (running, started, ready)] == [True, False, True]


@pytest.mark.parametrize(
    "cancel",
    [
        lambda: operations.cancel(Job.objects.ready(), force=True),
        lambda: operations.cancel(Job.objects.get()),
        lambda: operations.cancel(list(Job.objects.all())),
        lambda: operations.cancel([Job.objects.get().pk]),
        lambda: operations.cancel(Schedule.objects.values_list("last_job_id", flat=True)),
    ],
    ids=["force", "instance", "instances", "ids", "other-model"],
)
def test_other_cancellations_stop_a_job_that_has_started_since(cancel: Callable[[], Any]) -> None:
    Schedule.objects.create(name="nightly", last_job_id=new_job())
    with before_first_lock(claim_one):
        assert cancel().outcomes == {"cancellation requested": 1}


@pytest.mark.parametrize("select", [Job.objects.all, lambda: [job.pk for job in Job.objects.all()]])
def test_deletion_skips_a_job_that_was_retried_before_it_was_locked(select: Callable[[], Any]) -> None:
    retried, _failed = new_jobs(2, state="failed")
    new_job()
    with before_first_lock(lambda: operations.retry(retried)):
        result = operations.delete(select())
    assert (result.changed, result.skipped) == (2, {"has been retried since it was selected": 1})
    assert Job.objects.get().pk == retried


def test_deletion_skips_an_instance_that_was_retried_since_it_was_loaded() -> None:
    job = row(new_job(state="failed"))
    operations.retry(job)
    assert not operations.delete(job) and not operations.delete([job])
    assert operations.delete(job.pk)


def test_deletion_skips_a_result_that_was_retried_since_it_was_loaded() -> None:
    result = echo.enqueue("a")
    operations.cancel(result)
    result.refresh()
    operations.retry(result)
    assert not operations.delete(result) and not operations.delete([result])
    result.refresh()
    assert operations.delete(result)


@pytest.mark.parametrize("operation", [operations.retry, operations.cancel, operations.delete])
def test_queryset_without_primary_key_is_refused(operation: Any) -> None:
    new_jobs(3, state="failed")
    queues = Job.objects.values("queue")
    last_ids = queues.annotate(last=Max("pk")).values_list("last", flat=True)
    renamed = queues.annotate(id=Max("id")).values_list("id", flat=True)  # type: ignore[no-redef]
    for jobs in (last_ids, renamed, queues.distinct(), Job.objects.values(number=F("priority"))):
        with pytest.raises(TypeError, match=r"must include the primary key.*filter\(pk__in=\.\.\.\)"):
            operation(jobs)
    assert Job.objects.filter(state="failed").count() == 3
    assert operations.retry(Job.objects.filter(pk__in=last_ids)).changed == 1


@pytest.mark.parametrize(
    "select",
    [
        lambda jobs: jobs.values(),
        lambda jobs: jobs.values_list("queue", "id", named=True),
        lambda jobs: jobs.union(jobs, all=True),
        lambda jobs: jobs.union(jobs).values_list("pk", flat=True),
        lambda jobs: jobs.values("pk").union(jobs.values("pk")),
    ],
)
def test_queryset_with_primary_key_selects_its_rows(select: Any) -> None:
    selected, _other = new_job(queue="emails"), new_job()
    assert operations.cancel(select(Job.objects.filter(queue="emails"))).changed == 1
    assert Job.objects.get(state="cancelled").pk == selected


@pytest.mark.parametrize("operation", [operations.cancel, operations.run_now, operations.delete])
def test_invalid_id_is_named(operation: Any) -> None:
    for value in ("abc", "", -1, 2**70):
        result = operation(value)
        assert not result and str(result).startswith(f"the ID {value!r} is invalid")
    assert operation(["abc", "def", "abc"]).message.count("1 skipped: the ID") == 2


@isolate_apps("testproject.shop")
def test_customers_jobs_can_be_deleted_in_the_middle_of_a_cascade() -> None:
    class Customer(models.Model):  # noqa: DJ008
        class Meta:
            app_label = "shop"

    class Site(models.Model):  # noqa: DJ008
        customer = models.ForeignKey(Customer, models.CASCADE, null=True)  # Deleted after its customer.

        class Meta:
            app_label = "shop"

    def delete_jobs(instance: Any, **kwargs: Any) -> None:
        if isinstance(instance, Customer):
            assert Site._default_manager.exists()
            jobs = Job.objects.filter(headers__contains={"tenant": instance.pk})
            operations.cancel(jobs)
            assert operations.delete(jobs).message == "1 job changed (1 deleted)"

    with transaction.atomic():
        with connection.schema_editor() as editor:
            editor.create_model(Customer)
            editor.create_model(Site)
        customer = Customer._default_manager.create(pk=42)
        Site._default_manager.create(customer=customer)
        _own, other = new_job(headers={"tenant": 42}), new_job(headers={"tenant": 43})
        post_delete.connect(delete_jobs)  # For sites too, which Django would otherwise delete first.
        try:
            customer.delete()
        finally:
            post_delete.disconnect(delete_jobs)
        assert Job.objects.get().pk == other
        transaction.set_rollback(True)


def test_other_integrity_error_is_not_blamed_on_a_foreign_key() -> None:
    def create_duplicate(**kwargs: Any) -> None:
        Order.objects.create(number="1", amount=1)

    create_duplicate()
    post_delete.connect(create_duplicate, sender=Job)
    try:
        with pytest.raises(IntegrityError, match="duplicate key"):
            operations.delete(new_job())
    finally:
        post_delete.disconnect(create_duplicate, sender=Job)
