"""An editor at Wagtail's admin pages, who looks whether the worker has done what these leave to it."""

from __future__ import annotations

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

from django_pgqueue.models import Failure, Job, Rejection  # noqa: E402
from testproject.lab.waiting import until  # noqa: E402

DELETES_FILE = "wagtail.tasks.delete_file_from_storage_task"
LIVE = ("scheduled", "ready", "running")


def main() -> None:
    """Publish a page, keep and delete a document and an image. Raises AssertionError for what was not done."""
    browser = Client()
    browser.force_login(get_user_model().objects.create_superuser("anna"))

    send(browser, "wagtailadmin_pages:add", "home", "homepage", HomePage.objects.get().pk,
         **{"title": "Lighthouses", "slug": "lighthouses", "action-publish": "action-publish"})  # fmt: skip
    send(browser, "wagtaildocs:add", title="Tides", file=SimpleUploadedFile("tides.txt", b"high at noon"))
    send(browser, "wagtailimages:add", title="Harbour", file=picture())
    all_is_done()
    document, image = Document.objects.get(), Image.objects.get()
    assert [page.title for page in Page.objects.search("lighthouses")] == ["Lighthouses"]
    assert list(Document.objects.search("tides")) == [document]
    assert list(Image.objects.search("harbour")) == [image]
    for kept in (document, image):
        assert ReferenceIndex.get_references_for_object(kept).exists(), f"{kept!r} has no references"

    files = [Path(kept.file.path) for kept in (document, image, image.get_rendition("width-32"))]
    assert all(file.exists() for file in files)
    send(browser, "wagtaildocs:delete", document.pk)
    send(browser, "wagtailimages:delete", image.pk)
    all_is_done()
    assert [file for file in files if file.exists()] == []
    assert Job.objects.filter(task=DELETES_FILE).count() >= len(files)
    print(f"{Job.objects.count()} tasks of Wagtail are done")  # noqa: T201


def send(browser: Client, view: str, *args: object, **fields: object) -> None:
    """Open the page of a view, fill in its form and send it."""
    address = reverse(view, args=args)
    form = querydict_from_html(browser.get(address).content.decode()).dict()
    answer = browser.post(address, {**form, **fields})
    assert answer.status_code == 302, f"{address}: {answer.status_code}\n{answer.content.decode()}"


def all_is_done() -> None:
    """Wait until the worker has ended every job; each must be done, at its first attempt."""
    live = Job.objects.filter(state__in=LIVE)
    until(lambda: not live.exists(), "the worker has ended every job", within=timedelta(seconds=60))
    failures = "\n".join(Failure.objects.values_list("traceback", flat=True))
    assert set(Job.objects.values_list("state", "attempts")) == {("done", 1)}, failures
    assert not Rejection.objects.exists()


def picture() -> SimpleUploadedFile:
    """Return a small picture, as a browser sends it."""
    file = io.BytesIO()
    Picture.new("RGB", (64, 48), "teal").save(file, "PNG")
    return SimpleUploadedFile("harbour.png", file.getvalue(), "image/png")


if __name__ == "__main__":
    main()
