"""Visit the queue's pages in the admin."""

from django.contrib import admin
from django.contrib.admin.utils import quote
from django.contrib.auth.models import User
from django.test import Client
from django.urls import reverse

from django_pgqueue.constants import State
from django_pgqueue.models import Job


def visit_all(every_job):
    """Return the HTML of each list and of each row's page, by a name such as "job" or "job/7".

    Unless `every_job` is true, visit only one job of each task and state. Raise an error if a page does not load.
    """
    client = Client()
    client.force_login(User.objects.get_or_create(username="ada", is_staff=True, is_superuser=True)[0])
    pages = {}
    for name, url in iter_urls(every_job):
        response = client.get(url, follow=True)
        # The admin answers a request for a missing row with a redirect to its index.
        assert response.status_code == 200 and response.request["PATH_INFO"] != "/admin/", url
        pages[name] = response.text
    return pages


def iter_urls(every_job):
    for model in admin.site._registry:
        if model._meta.app_label != "django_pgqueue":
            continue
        name = model._meta.model_name
        yield name, reverse(f"admin:django_pgqueue_{name}_changelist")
        if model._meta.proxy:
            continue
        rows = model.objects.all()
        if model is Job and not every_job:
            rows = rows.order_by("task", "state").distinct("task", "state")
        for row in rows:
            yield f"{name}/{row.pk}", reverse(f"admin:django_pgqueue_{name}_change", args=[quote(row.pk)])
    for state in State.values:
        yield f"job?{state}", f"{reverse('admin:django_pgqueue_job_changelist')}?state={state}"
