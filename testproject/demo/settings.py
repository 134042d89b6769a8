"""The settings of the web server and the workers of `demo --serve`. They offer the shop's tasks, not the lab's."""

from testproject.settings import *  # noqa: F403
from testproject.settings import INSTALLED_APPS, TASKS

INSTALLED_APPS = [name for name in INSTALLED_APPS if name != "testproject.lab"]
TASKS = {
    "default": {
        **TASKS["default"],
        "OPTIONS": {**TASKS["default"]["OPTIONS"], "TASK_MODULES": ["testproject.demo.workload"]},
    }
}
