"""Simulates an unreachable host with a socket filter that drops all incoming TCP packets."""

import ctypes
import socket
import sys
from contextlib import suppress

_SO_ATTACH_FILTER = 26
_RETURN = 0x06  # BPF_RET | BPF_K: accept the first k bytes of the packet.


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
    """Make the kernel drop incoming packets, including keepalive probes, without acknowledging them.

    This works only for TCP on Linux. Otherwise the socket is unchanged, and the caller must discard what it
    reads.
    """
    if not sys.platform.startswith("linux") or sock.family == socket.AF_UNIX:
        return
    drop_all = (_Instruction * 1)(_Instruction(_RETURN, 0, 0, 0))
    with suppress(OSError):  # The socket may already be closed.
        sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, bytes(_Program(1, drop_all)))
