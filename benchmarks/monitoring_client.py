"""Request the test project's admin pages and run its checks, for `monitoring`. Prints median milliseconds as JSON."""

import json
import sys
from contextlib import suppress
from functools import partial
from io import StringIO
from statistics import median
from timeit import repeat

import django
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.test import Client, RequestFactory

SAMPLES = 5


def get_page(client, path):
    response = client.get(f"/admin/django_pgqueue/{path}")
    if response.status_code != 200 or "Could not load" in response.text:
        raise RuntimeError(f"The admin page {path!r} failed to load.")
    if ">unknown<" in response.text:
        print(f"  A count timed out on the admin page {path!r}.", file=sys.stderr)


def check_health():
    with suppress(SystemExit):  # The check fails because no worker is running.
        call_command("pgqueue", "health", stdout=StringIO())


def scrape_metrics(view_class):
    view_class._cache.clear()
    request = RequestFactory().get("/", headers={"Authorization": "Bearer secret"})
    if view_class.as_view(token="secret")(request).status_code != 200:
        raise RuntimeError("The metrics are unavailable.")


def main():
    django.setup()
    from django_pgqueue.constants import State
    from django_pgqueue.monitoring.demand import fetch_worker_demand_by_queue
    from django_pgqueue.views import MetricsView

    call_command("migrate", verbosity=0)
    user, _ = get_user_model().objects.get_or_create(username="admin", is_staff=True, is_superuser=True)
    client = Client()
    client.force_login(user)
    pages = {"dashboard": "", "tasks": "taskstats/", "queues": "queue/", "limits": "limitstate/"}
    pages |= {"all jobs": "job/", **{f"{state} jobs": f"job/?state={state}" for state in State.values}}
    functions = {name: partial(get_page, client, path) for name, path in pages.items()}
    functions["health"] = check_health
    functions["scrape"] = partial(scrape_metrics, MetricsView)
    functions["autoscaler"] = partial(fetch_worker_demand_by_queue, using="default")
    seconds = {name: repeat(function, number=1, repeat=SAMPLES) for name, function in functions.items()}
    print(json.dumps({name: median(samples) * 1000 for name, samples in seconds.items()}))


if __name__ == "__main__":
    main()
