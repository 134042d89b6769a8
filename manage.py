#!/usr/bin/env python
"""Run the test project's management commands."""

import os
import sys

from django.core.exceptions import ImproperlyConfigured
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    # An exported DJANGO_SETTINGS_MODULE usually belongs to another project, whose database must not be touched.
    # Use --settings to choose other settings. The tests set PGQUEUE_INHERIT_SETTINGS for their subprocesses.
    if not os.environ.get("PGQUEUE_INHERIT_SETTINGS"):
        os.environ.pop("DJANGO_SETTINGS_MODULE", None)
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "testproject.settings")
    try:
        execute_from_command_line(sys.argv)
    except ImproperlyConfigured as error:
        sys.exit(f"{sys.argv[0]}: {error}")
