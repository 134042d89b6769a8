"""Set up the standard streams of a process that runs jobs, so that printing is prompt and cannot fail a job."""

import io
import sys
from collections.abc import Callable
from functools import partial


def enable_line_buffering() -> None:
    """Write each line that a task prints immediately, even if standard output is a pipe or a file."""
    if reconfigure := getattr(sys.stdout, "reconfigure", None):  # A project may have replaced the stream.
        reconfigure(line_buffering=True)


def discard_unwritable_output() -> None:
    """Keep a closed pipe or a full disk from failing `print()`, or the flush before a child is spawned."""
    for stream in (sys.__stdout__, sys.__stderr__):
        buffer = getattr(stream, "buffer", None)
        if type(file := getattr(buffer, "raw", buffer)) is io.FileIO:
            vars(file)["write"] = partial(_write_or_discard, partial(io.FileIO.write, file))


def _write_or_discard(write: Callable[[bytes], int], data: bytes) -> int:
    # This function uses none of the module's globals, because Python still writes after it has cleared them at exit.
    try:
        return write(data)
    except OSError as error:
        if error.__traceback__ and error.__traceback__.tb_next:
            raise  # A signal handler has raised it, such as that of a task's own alarm.
        return len(data)
