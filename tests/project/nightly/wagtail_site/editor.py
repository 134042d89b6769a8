"""Edit content through the Wagtail admin and check that the worker runs the resulting tasks."""

import io
from datetime import timedelta
from pathlib import Path

import django

django.setup()

from django.contrib.auth import get_user_model  # noqa: E402
from django.core.files.uploadedfile import SimpleUploadedFile  # noqa: E402
from django.test import Client  # noqa: E402
from django.urls import reverse  # noqa: E402
from home.models import HomePage  # noqa: E402
from PIL import Image as Picture  # noqa: E402
from wagtail.documents.models import Document  # noqa: E402
from wagtail.images.models import Image  # noqa: E402
from wagtail.models import Page, ReferenceIndex  # noqa: E402
from wagtail.test.utils.form_data import querydict_from_html  # noqa: E402
from waiting import until  # noqa: E402  # A copy of testproject.lab.waiting.

from django_pgqueue.models import Failure, Job, Rejection  # noqa: E402

DELETES_FILE = "wagtail.tasks.delete_file_from_storage_task"
UNFINISHED_STATES = ("scheduled", "ready", "running")


def main() -> None:
    """Publish a page, upload and delete a document and an image, and check the background work."""
    browser = Client()
    browser.force_login(get_user_model().objects.create_superuser("anna"))

    submit_form(browser, "wagtailadmin_pages:add", "home", "homepage", HomePage.objects.get().pk,
         **{"title": "Lighthouses", "slug": "lighthouses", "action-publish": "action-publish"})  # fmt: skip
    submit_form(
        browser, "wagtaildocs:add", title="Tides", file=SimpleUploadedFile("tides.txt", b"high at noon")
    )
    submit_form(browser, "wagtailimages:add", title="Harbour", file=make_image_upload())
    assert_all_jobs_succeed()
    document, image = Document.objects.get(), Image.objects.get()
    assert [page.title for page in Page.objects.search("lighthouses")] == ["Lighthouses"]
    assert list(Document.objects.search("tides")) == [document]
    assert list(Image.objects.search("harbour")) == [image]
    for upload in (document, image):
        assert ReferenceIndex.get_references_for_object(upload).exists(), f"{upload!r} has no references"

    files = [Path(upload.file.path) for upload in (document, image, image.get_rendition("width-32"))]
    assert all(file.exists() for file in files)
    submit_form(browser, "wagtaildocs:delete", document.pk)
    submit_form(browser, "wagtailimages:delete", image.pk)
    assert_all_jobs_succeed()
    assert [file for file in files if file.exists()] == []
    assert Job.objects.filter(task=DELETES_FILE).count() >= len(files)
    print(f"{Job.objects.count()} tasks of Wagtail are done")  # noqa: T201


def submit_form(browser: Client, view: str, *args: object, **fields: object) -> None:
    """Load the form of an admin view, fill it in and submit it."""
    address = reverse(view, args=args)
    form = querydict_from_html(browser.get(address).content.decode()).dict()
    response = browser.post(address, {**form, **fields})
    assert response.status_code == 302, f"{address}: {response.status_code}\n{response.content.decode()}"


def assert_all_jobs_succeed() -> None:
    """Wait for all jobs to finish, and assert that each succeeded on its first attempt."""
    unfinished = Job.objects.filter(state__in=UNFINISHED_STATES)
    until(lambda: not unfinished.exists(), "the worker has finished every job", within=timedelta(seconds=60))
    failures = "\n".join(Failure.objects.values_list("traceback", flat=True))
    assert set(Job.objects.values_list("state", "attempts")) == {("done", 1)}, failures
    assert not Rejection.objects.exists()


def make_image_upload() -> SimpleUploadedFile:
    """Return a small PNG image as an uploaded file."""
    file = io.BytesIO()
    Picture.new("RGB", (64, 48), "teal").save(file, "PNG")
    return SimpleUploadedFile("harbour.png", file.getvalue(), "image/png")


if __name__ == "__main__":
    main()
