"""Start workers by forking a process that has loaded Django, which saves about half a second per worker.

Each line on stdin is a request. `start LOG FLAGS…` prints the process ID, and `wait PID` prints the exit
code.
"""

import os
import sys

import django
from django.core.management import execute_from_command_line, load_command_class
from django.db import connections


def main() -> None:
    django.setup()
    load_command_class("django_pgqueue", "runworker")  # Import once, before forking.
    assert not any(connection.connection for connection in connections.all())
    for line in sys.stdin:
        command, *args = line.split()
        if command == "wait":
            _, status = os.waitpid(int(args[0]), 0)
            send_reply(os.waitstatus_to_exitcode(status))
        elif (pid := os.fork()) == 0:
            log, *flags = args
            output = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            for stream in (1, 2):
                os.dup2(output, stream)
            os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
            execute_from_command_line(["manage.py", "runworker", *flags])
            return
        else:
            send_reply(pid)


def send_reply(number: int) -> None:
    sys.stdout.write(f"{number}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()
