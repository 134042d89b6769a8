"""Settings of the workers that deliver email to the SMTP server at MAIL_PORT."""

import os

from tests.integration.processes.settings import *  # noqa: F403
from tests.mail.backends import SMTP, build_email_settings

globals().update(build_email_settings(SMTP, port=int(os.environ["MAIL_PORT"])))
