"""Settings for workers that use two servers. The variable OTHER has the second server's connection parameters."""

import json
import os

from testproject.settings import *  # noqa: F403
from testproject.settings import DATABASES, TASKS

_other = json.loads(os.environ["OTHER"])
DATABASES["other"].update(
    HOST=_other["host"], PORT=_other["port"], USER=_other["user"], NAME=_other["dbname"]
)
DATABASE_ROUTERS = ["django_pgqueue.QueueRouter", "tests.databases.shards.ShardRouter"]
TASKS["default"]["OPTIONS"]["DATABASES"] = ["default", "other"]
