"""Use the admin and the `pgqueue` command in a site's client. Run `CLIENT_SETUP` there first."""

from html import unescape

from .harness import Site

JOBS = "/admin/django_pgqueue/job/"
CLIENT_SETUP = """
    from io import StringIO

    from django.contrib.auth.models import User
    from django.core.management import call_command
    from django.test import Client

    browser = Client()
    browser.force_login(User.objects.get_or_create(username="admin", is_staff=True, is_superuser=True)[0])

    def pgqueue(*arguments):
        call_command("pgqueue", *arguments, stdout=(output := StringIO()))
        return output.getvalue()
"""


def get_page(site: Site, url: str) -> str:
    status, text = site.run(
        "page = browser.get(url, follow=True); page.status_code, page.content.decode()", url=url
    )
    assert status == 200, status
    return unescape(text)
