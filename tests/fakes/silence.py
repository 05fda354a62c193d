"""Makes sockets on loopback behave like those of a machine without power. This needs no root."""

from __future__ import annotations

import ctypes
import socket
import struct
from typing import Any

_SO_ATTACH_FILTER = 26
#: A BPF program of one instruction, "return 0", which drops every packet.
_DROP_ALL = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))


def silence(one: Any) -> None:
    """Make the kernel ignore all packets for a listening or connected socket."""
    one.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(_DROP_ALL)))
