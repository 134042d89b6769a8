"""Helpers that search the list of jobs, and run the command that a search suggests."""

import re
import subprocess
from html import unescape
from typing import Any

from django.test import Client

from tests.admin.paths import JOBS
from tests.support.commands import run_jobs_command

BROADER = "may list more jobs"


def search_jobs(client: Client, term: str, **filters: str) -> list[int]:
    """Return the IDs of the jobs that a search lists."""
    return [job.pk for job in client.get(JOBS, {"q": term, **filters}).context["cl"].result_list]


def run_shown_command(response: Any) -> list[int]:
    """Let a shell split the page's command, run the command, and return the IDs that it lists."""
    (arguments,) = re.findall(r">manage.py pgqueue jobs (.*?)</pre>", response.text, re.DOTALL)
    words = subprocess.check_output(["sh", "-c", rf"printf '%s\0' {unescape(arguments)}"], text=True)
    output, _ = run_jobs_command(*words.split("\0")[:-1])
    return [int(line.split()[0]) for line in output.splitlines()[1:]]
