"""Helpers that ``test_relay`` shares with other test files."""

from __future__ import annotations

import random
import socket


def free_port(ip: str, kind: socket.SocketKind = socket.SOCK_STREAM) -> int:
    """Return a free port below the range of outgoing connections.

    A client that retries a port within that range while nobody listens would at last connect to itself."""
    while True:
        port = random.randint(12_000, 30_000)
        with socket.socket(socket.AF_INET, kind) as sock:
            try:
                sock.bind((ip, port))
            except OSError:
                continue
            return port
