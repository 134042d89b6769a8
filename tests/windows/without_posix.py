"""Run a module like `python -m`, without the parts of the standard library that Windows lacks.

Usage: python -m tests.windows.without_posix MODULE [ARGUMENT ...]
"""

import re
import runpy
import selectors
import socket
import sys
from importlib import import_module

# These choose their implementation by the platform's name, so they must be imported while POSIX is available.
PLATFORM_AWARE_MODULES = "asyncio subprocess multiprocessing.connection billiard.pool celery.platforms"
MISSING_MODULES = "curses fcntl grp posix pty pwd readline resource syslog termios tty"
MISSING_NAMES = {
    "faulthandler": "(un)?register",
    "os": (
        "fork.*|register_at_fork|killpg|nice|uname|sysconf.*|confstr.*|f?pathconf.*|getloadavg|f?statvfs|sched_.*"
        "|[gs]et(e|re|res)?[ug]id|[gs]et(sid|pgid|pgrp|groups|priority|_blocking)|wait(3|4|id)?|W[A-Z]+"
        "|[fl]?chown|fchmod|chroot|mkfifo|mknod|pipe2|openpty|ttyname|lockf|sync|fdatasync|sendfile|getrandom"
        "|p(read|write)v?|readv|writev|posix_.*|pidfd_open|eventfd.*|memfd_create|environb|getenvb"
        "|O_(ASYNC|NONBLOCK|CLOEXEC|NOFOLLOW|DIRECTORY|SYNC)|EX_(?!OK).*"
    ),
    "select": "e?poll|E?POLL.*|kqueue|PIPE_BUF",
    "selectors": "(Poll|Epoll|Kqueue)Selector",
    "signal": (
        "SIG(?!(ABRT|FPE|ILL|INT|SEGV|TERM|_DFL|_IGN)$).*|ITIMER_.*|[gs]etitimer|alarm|pause|pthread_.*|pidfd_.*"
        "|sig(?!nal).*"
    ),
    "socket": "AF_UNIX|MSG_(DONTWAIT|NOSIGNAL)|SO_REUSEPORT|SOCK_(CLOEXEC|NONBLOCK)|TCP_USER_TIMEOUT|SCM_.*|.*_fds",
    "time": "CLOCK_.*|clock_.*|pthread_.*|tzset",
}


def remove_posix() -> None:
    for name in PLATFORM_AWARE_MODULES.split():
        import_module(name)
    selectors.DefaultSelector = selectors.SelectSelector
    # Windows has its own socketpair(), which does not need AF_UNIX.
    socket.socketpair.__defaults__ = (socket.AF_UNIX, socket.SOCK_STREAM, 0)
    for module_name, pattern in MISSING_NAMES.items():
        module = import_module(module_name)
        for name in dir(module):
            if re.fullmatch(pattern, name):
                delattr(module, name)
    sys.modules.update(dict.fromkeys(MISSING_MODULES.split()))


if __name__ == "__main__":
    remove_posix()
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
