"""Helpers that extract text, form data and SQL queries from admin pages."""

import re
from collections.abc import Callable
from typing import Any

from django.db import connection
from django.test import Client
from django.test.utils import CaptureQueriesContext

from django_pgqueue.models import Job

Staff = Callable[..., Client]  # The type of the `make_staff_client` fixture.


def get_page_html(response: Any) -> str:
    """Return the page's HTML without the optional line breaks in dotted names."""
    return response.content.decode().replace("<wbr>", "")


def get_page_text(response: Any) -> str:
    """Return the page's text without tags and runs of white space."""
    return " ".join(re.sub(r"<[^>]*>", " ", get_page_html(response)).split())


def get_row_cells(response: Any, job: Job) -> dict[str, str]:
    """Return the columns of the row of `job` by name."""
    rows = get_page_html(response).split("<tr>")
    row = next(row for row in rows if f"/job/{job.pk}/change/" in row)
    matches = re.findall(r'<t[dh] class="field-(\w+)[^"]*">(.*?)</t[dh]>', row, re.DOTALL)
    return {name: " ".join(re.sub(r"<[^>]*>", " ", text).split()) for name, text in matches}


def get_form_data(response: Any) -> dict[str, str]:
    """Return the input values that a browser would submit for the unmodified form."""
    form_data = {}
    for tag in re.findall(r"<input[^>]*>", response.content.decode()):
        attrs = dict(re.findall(r'(\w+)="([^"]*)"', tag))
        if (
            "name" in attrs
            and attrs["type"] != "submit"
            and (attrs["type"] != "checkbox" or " checked" in tag)
        ):
            form_data[attrs["name"]] = attrs.get("value", "on" if attrs["type"] == "checkbox" else "")
    return form_data


def capture_queries(client: Client, url: str) -> list[str]:
    """Request the URL and return the SQL queries that it runs."""
    with CaptureQueriesContext(connection) as captured:
        assert client.get(url).status_code == 200
    return get_data_queries(captured)


def get_data_queries(captured: CaptureQueriesContext) -> list[str]:
    """Return the captured SQL, without the statements that set and restore a timeout."""
    return [
        query["sql"] for query in captured if not re.search("SAVEPOINT|'statement_timeout'", query["sql"])
    ]


def get_form_errors(response: Any) -> dict[str, list[str]]:
    assert response.status_code == 200
    return {
        name: [str(each) for each in found]
        for name, found in response.context["adminform"].form.errors.items()
    }


def get_messages(response: Any) -> list[str]:
    """Return the messages that the page shows."""
    return [each.message for each in response.context["messages"]]
