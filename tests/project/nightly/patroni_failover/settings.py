"""Settings for the workers in the failover test: the lab's settings, with logs that the test can parse."""

from testproject.lab.settings import *  # noqa: F403
from testproject.lab.settings import LAB_CONFIG, LOGGING, TASKS

TASKS["default"]["OPTIONS"]["REUSE_CONNECTIONS"] = LAB_CONFIG["options"].get("reuse_connections", True)
LOGGING["formatters"]["line"] = {"format": "%(created).3f %(event)s %(message)s"}
