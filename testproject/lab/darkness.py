"""A TCP socket that hears nothing any more: the kernel drops whatever comes for it, without an acknowledgement."""

from __future__ import annotations

import ctypes
import socket
import sys
from contextlib import suppress

_SO_ATTACH_FILTER = 26
_RETURN = 0x06  # BPF_RET | BPF_K: let so many bytes of the packet pass


class _Instruction(ctypes.Structure):
    _fields_ = [
        ("code", ctypes.c_ushort),
        ("jt", ctypes.c_ubyte),
        ("jf", ctypes.c_ubyte),
        ("k", ctypes.c_uint),
    ]


class _Program(ctypes.Structure):
    _fields_ = [("length", ctypes.c_ushort), ("instructions", ctypes.POINTER(_Instruction))]


def drop_incoming_packets(sock: socket.socket) -> None:
    """Let the other side's packets, keepalive probes too, get no answer, as if this host were gone.

    Only on Linux and for TCP; elsewhere the socket stays as it is, and what is read from it must be thrown away.
    """
    if not sys.platform.startswith("linux") or sock.family == socket.AF_UNIX:
        return
    drop_all = (_Instruction * 1)(_Instruction(_RETURN, 0, 0, 0))
    with suppress(OSError):  # it has just ended
        sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, bytes(_Program(1, drop_all)))
