"""Write out the buffers of the project's open files when the worker or a child forks or exits.

Python flushes a module's files only when it discards them. That never happens in a forked child, in a process that
exits beside a running job, or after `gc.freeze()`. The worker and its children therefore freeze their objects through
this module, which finds the files in the garbage collector's list and finishes them after the last `atexit` handler.
"""

import atexit
import gc
import io
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakValueDictionary

from ...compat import register_at_fork

_STREAM_TYPE = io.IOBase.__mro__[1]  # The concrete base class of all streams.
_COMPRESSED_TYPES = {"gzip": "GzipFile", "bz2": "BZ2File", "lzma": "LZMAFile", "compression.zstd": "ZstdFile"}

# The garbage collector does not list frozen objects. The keys are the objects' IDs.
_frozen_plain_files: WeakValueDictionary[int, Any] = WeakValueDictionary()
_frozen_compressed_files: WeakValueDictionary[int, Any] = WeakValueDictionary()
# Only one process can end a compressed stream.
register_at_fork(after_in_child=_frozen_compressed_files.clear)


def freeze_objects() -> None:
    """Exclude the existing objects from future garbage collections, and see that their files are written at exit."""
    streams = find_instances(gc.get_objects(), _STREAM_TYPE)
    _frozen_plain_files.update({id(file): file for file in _find_plain_files(streams)})
    _frozen_compressed_files.update({id(file): file for file in find_compressed_files(streams)})
    atexit.register(AfterExitHandlers(finish_open_files))
    gc.freeze()


def get_all_objects() -> list[object]:
    """Return the objects that the garbage collector tracks, including frozen ones, which this unfreezes."""
    gc.unfreeze()
    return gc.get_objects()


def flush_open_files() -> None:
    """Flush every uncompressed file that is open for writing."""
    for file in [*_frozen_plain_files.values(), *_find_plain_files(gc.get_objects())]:
        with suppress(Exception):  # The file is closed, or its disk is full.
            file.flush()


def finish_open_files() -> None:
    """Close this process's compressed files, which writes their last block, and flush the other files."""
    for file in [*_frozen_compressed_files.values(), *find_compressed_files(gc.get_objects())]:
        with suppress(Exception):
            file.close()
    flush_open_files()


class AfterExitHandlers:
    """An `atexit` handler that calls a function when Python discards it, which is after all handlers have run.

    Python has no hook between the handlers and the interpreter's teardown, so this relies on when CPython releases
    its handlers.
    """

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function
        self._pid = os.getpid()

    def __call__(self) -> None:
        """Do nothing, because the handlers that were registered earlier have not run yet."""

    def __del__(self) -> None:
        # A process that multiprocessing forks discards the handlers too, but the buffers are its parent's to write.
        if os.getpid() == self._pid:
            self._function()


def find_instances(objects: Sequence[object], *types: type) -> list[Any]:
    """Return the objects that have one of these types, which must not be abstract base classes, for speed.

    Unlike `isinstance()`, this evaluates no lazy object.
    """
    return [each for each in objects if issubclass(type(each), types)]


def find_compressed_files(objects: Sequence[object]) -> Iterator[Any]:
    """Yield the objects that write a compressed stream to a file. Text wrappers precede the streams that they wrap."""
    types = [getattr(sys.modules.get(module), name, None) for module, name in _COMPRESSED_TYPES.items()]
    compressed_types = tuple(each for each in types if isinstance(each, type))
    streams = find_instances(objects, _STREAM_TYPE)
    for file in sorted(streams, key=lambda each: not isinstance(each, io.TextIOWrapper)):
        with suppress(Exception):  # The file is closed, or is in memory.
            is_compressed = isinstance(getattr(file, "buffer", file), compressed_types)
            if is_compressed and file.writable() and file.fileno() >= 0:
                yield file


def _find_plain_files(objects: Sequence[object]) -> Iterator[Any]:
    for file in find_instances(objects, io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
        with suppress(Exception):  # The file is closed or detached, or it wraps another kind of stream.
            if isinstance(getattr(file, "buffer", file).raw, io.FileIO) and file.writable():
                yield file
