"""Tests that each command's `--json` prints exactly the keys in the reference."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from io import StringIO
from typing import Any

import pytest
from django.core.management import call_command
from django.db.models.functions import Now
from django.utils.text import slugify

from django_pgqueue.models import Failure, Worker
from tests.project.docs.blocks import ROOT
from tests.support.tools import new_job

PAGE = (ROOT / "docs/reference/json-output.md").read_text()
SECTIONS = {slugify(text.partition("\n")[0]): text for text in re.split(r"\n#+ ", PAGE)}


def iter_documented_paths(anchor: str) -> Iterator[str]:
    """Yield paths such as "queues.name". A link to another section means that the key contains those objects."""
    for keys, description in re.findall(r"^\| (`.*?) \| (.*)", SECTIONS[anchor], re.MULTILINE):
        for key in re.findall(r"`(\w+)`", keys):
            yield key
            if link := re.search(r"\(#(.*?)\)", description):
                yield from (f"{key}.{path}" for path in iter_documented_paths(link[1]))


def iter_printed_paths(value: Any) -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            yield from iter_printed_paths(item)
    elif isinstance(value, dict):
        for key, item in value.items():
            yield key
            if key not in ("payload", "headers"):  # These contain the project's own keys.
                yield from (f"{key}.{path}" for path in iter_printed_paths(item))


@pytest.mark.essential
@pytest.mark.django_db(transaction=True)
def test_commands_print_exactly_the_documented_keys() -> None:
    job_id = new_job(state="failed", generation=1, worker_ids=["w"], finished_at=Now())
    Failure.objects.create(job_id=job_id, generation=1, kind="error", task="shop.tasks.send")
    new_job()  # No worker serves its queue, which is a problem.
    Worker.objects.create(id="w", host="h", pid=1, concurrency=4, queues=["emails"])
    arguments = {"status": ["--timeout", "60"], "jobs list": ["--payload"]}
    assert re.findall(r"^## `(.*)`", PAGE, re.MULTILINE) == list(arguments)
    for command, args in arguments.items():
        out = StringIO()
        call_command("pgqueue", *command.split(), *args, "--json", stdout=out)
        printed = set(iter_printed_paths(json.loads(out.getvalue())))
        assert printed == set(iter_documented_paths(slugify(command))), command
