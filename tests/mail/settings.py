"""Settings of the workers that deliver email to the SMTP server at MAIL_PORT."""

import os
from importlib import import_module

from django_pgqueue.signals import worker_process_started
from tests.integration.processes.settings import *  # noqa: F403
from tests.mail.backends import SMTP, build_email_settings

globals().update(
    build_email_settings(os.environ.get("MAIL_BACKEND", SMTP), port=int(os.environ["MAIL_PORT"]))
)


def keep_connections_until_shutdown(**kwargs: object) -> None:
    vars(import_module("django_pgqueue.mail.reuse")).update(
        IDLE_SECONDS=600, MAX_AGE_SECONDS=600, MAX_MESSAGES=600
    )


worker_process_started.connect(keep_connections_until_shutdown)
