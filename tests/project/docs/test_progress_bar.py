"""The progress bar recipe works. The tests use the shop's copy, which must be the same as the page's."""

import re
from datetime import timedelta
from unittest.mock import patch

import pytest
from django.contrib.auth.models import Permission, User
from django.core.files.uploadedfile import SimpleUploadedFile
from django.test import Client

from django_pgqueue import operations
from django_pgqueue.jobs.progress import Progress, save_progress
from django_pgqueue.models import Event, Job
from django_pgqueue.testing import run_jobs
from testproject.shop.models import Product, ProductImport
from tests.support.jobs import claim_one

from .blocks import ROOT

PAGE = (ROOT / "docs/recipes/progress-bar.md").read_text()
FILES = dict(re.findall(r"^```\S+\n\S+ (shop/\S+).*?\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE))


@pytest.fixture
def owner(db: None, client: Client) -> Client:
    user = User.objects.create(username="ada")
    user.user_permissions.set(Permission.objects.filter(codename__in=["add_product", "change_product"]))
    client.force_login(user)
    return client


def upload(client: Client, data: bytes = b"sku,name\nA,Apple\nB,Bread\n") -> str:
    return client.post("/shop/imports/", {"file": SimpleUploadedFile("products.csv", data)})["Location"]


def test_shop_contains_the_recipe() -> None:
    assert len(FILES) == PAGE.count("```") / 2 == 7
    for name, source in FILES.items():
        copy = (ROOT / "testproject" / name).read_text()
        if name in ("shop/models.py", "shop/tasks.py"):  # The shop has other models and tasks too.
            assert copy.endswith(source.partition("\n\n\n")[2]), name
        else:
            assert copy == source, name


def test_finished_import_is_complete_even_after_its_job_is_pruned(owner: Client) -> None:
    url = upload(owner, "\ufeffsku,name\r\nA,Äpfel\r\nB,Bread\r\nB,Butter\r\n".encode())
    assert "Waiting to start." in owner.get(url).text
    run_jobs(raise_errors=True)
    assert dict(Product.objects.values_list("sku", "name")) == {"A": "Äpfel", "B": "Butter"}
    assert Job.objects.get().progress["note"] == "3 of 3 rows"
    Job.objects.all().delete()
    page = owner.get(url).text
    assert "The import is complete." in page and 'value="100"' in page and "data-active" not in page


def test_running_import_shows_its_progress(owner: Client) -> None:
    url = upload(owner)
    lease = claim_one("A")
    assert 'value="0"' in owner.get(url).text
    save_progress([(lease, Progress(0.5, "1 of 2 rows"))], using="default")
    page = owner.get(url).text
    assert 'value="50"' in page and "50% (1 of 2 rows)" in page and "<noscript>" in page


def test_import_waits_for_retry_without_showing_the_error(owner: Client) -> None:
    url = upload(owner)
    with patch.object(Product.objects, "update_or_create", side_effect=OSError("secret")):
        run_jobs()
    page = owner.get(url).text
    assert "Waiting to try again." in page and "data-active" in page and "secret" not in page
    run_jobs(at=timedelta(hours=1))
    assert "The import is complete." in owner.get(url).text


@pytest.mark.parametrize("data", [b"\xff", b"a,b\n1,2", b"sku,name\nA,\x00", b"sku,name\nA," + b"x" * 201])
def test_invalid_file_fails_without_retry(owner: Client, data: bytes) -> None:
    url = upload(owner, data)
    run_jobs()
    page = owner.get(url).text
    assert "The import failed." in page and "Error" not in page and "data-active" not in page


def test_cancelled_import_is_reported_before_and_after_pruning(owner: Client) -> None:
    url = upload(owner)
    operations.cancel(Job.objects.get().pk)
    assert "The import was cancelled." in owner.get(url).text
    Job.objects.all().delete()
    assert "The import did not finish." in owner.get(url).text


def test_only_the_owner_sees_an_import(owner: Client) -> None:
    url, other = upload(owner), Client()
    assert other.get(url).status_code == other.get("/shop/imports/").status_code == 302
    other.force_login(User.objects.create(username="eve"))
    assert other.get(url).status_code == other.get(f"/shop/imports/{10**30}/").status_code == 404
    assert other.post("/shop/imports/").status_code == 403


def test_missing_file_starts_no_import(owner: Client) -> None:
    assert "This field is required." in owner.post("/shop/imports/").text
    assert not ProductImport.objects.exists() and not Job.objects.exists()


def test_only_the_owner_cancels_an_import(owner: Client) -> None:
    url, other = upload(owner), Client()
    other.force_login(User.objects.create(username="eve"))
    assert other.post(url).status_code == 404
    assert "Cancel</button>" in owner.get(url).text and Job.objects.get().state == "ready"
    page = owner.post(url, follow=True).text
    assert "The import was cancelled." in page and "Cancel</button>" not in page
    assert Event.objects.get().actor == "ada"


def test_cancelling_a_finished_or_pruned_import_changes_nothing(owner: Client) -> None:
    url = upload(owner)
    run_jobs()
    assert "The import is complete." in owner.post(url, follow=True).text
    Job.objects.all().delete()
    assert "The import is complete." in owner.post(url, follow=True).text
