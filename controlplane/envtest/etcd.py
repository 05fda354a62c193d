"""The program that envtest starts as ``etcd``: ``python -m controlplane.envtest.etcd PARENT-PID FLAG...``.

It stores nothing, because the replica has its own store. It answers the health check, and tells ``apiserver`` the
folder of ``--data-dir``. So data lives as long as with etcd: until envtest, or the suite, removes that folder.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer
from typing import Any

from controlplane.envtest.lifetime import POLL_S, is_orphan, remove_if_temporary, report

__all__ = ["DATA_DIR_PATH", "main"]

#: The answer to a GET of this path is the data folder. A real etcd answers 404.
DATA_DIR_PATH = "/quarterdeck/data-dir"
_CLIENT_S = 1.0
_NO_STORE = b"Quarterdeck stands in for this etcd, and serves only /health. Name a real etcd in TEST_ASSET_ETCD.\n"


class _Handler(BaseHTTPRequestHandler):
    timeout = _CLIENT_S
    server: _Server

    def do_GET(self) -> None:
        body = self.server.answers.get(self.path)
        self.send_response_only(501 if body is None else 200)
        self.end_headers()
        self.wfile.write(body or _NO_STORE)

    def do_POST(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: Any) -> None:
        """Log no request."""


class _Server(TCPServer):
    allow_reuse_address = True
    timeout = POLL_S

    def __init__(self, host: str, port: int, folder: str) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.answers = {"/health": b'{"health":"true"}', DATA_DIR_PATH: os.fsencode(folder)}
        super().__init__((host, port), _Handler)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Print the traceback of a failed request, unless its client has gone away."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


def main(parent: int, words: list[str]) -> int:
    """Serve until SIGTERM or the end of the parent. Return the exit code."""
    flags = dict(word.lstrip("-").partition("=")[::2] for word in words)
    folder = os.path.abspath(flags.get("data-dir") or "default.etcd")
    url = flags.get("listen-client-urls", "").partition(",")[0]
    host, _, port = url.removeprefix("http://").rstrip("/").rpartition(":")
    if not url.startswith("http://") or not port.isdigit():
        report(parent, f"etcd: --listen-client-urls={url}: want http://HOST:PORT")
        return 2
    try:
        server = _Server(host.strip("[]"), int(port), folder)
    except (OSError, OverflowError) as error:
        report(parent, f"etcd: cannot listen on {url}: {error}")
        return 1
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, lambda *_: sys.exit(0))
    with server:
        while not is_orphan(parent):
            server.handle_request()
    remove_if_temporary(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
