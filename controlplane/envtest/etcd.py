"""The program that envtest starts as ``etcd``: ``python -m controlplane.envtest.etcd PARENT-PID FLAG...``.

It stores nothing, because the replica has its own store. It answers the health check, and tells ``apiserver`` the
folder of ``--data-dir``. So data lives as long as with etcd: until envtest, or the suite, removes that folder.
"""

from __future__ import annotations

import os
import signal
import socket
import sys

from controlplane.envtest.lifetime import POLL_S, is_orphan, remove_if_temporary, report

__all__ = ["DATA_DIR_PATH", "main"]

#: The answer to a GET of this path is the data folder. A real etcd answers 404.
DATA_DIR_PATH = "/quarterdeck/data-dir"
_REQUEST_BYTES_MAX = 8_192
_CLIENT_S = 1.0
_NO_STORE = b"Quarterdeck stands in for this etcd, and serves only /health. Name a real etcd in TEST_ASSET_ETCD.\n"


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
        family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
        server = socket.create_server((host.strip("[]"), int(port)), family=family)
    except (OSError, OverflowError) as error:
        report(parent, f"etcd: cannot listen on {url}: {error}")
        return 1
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, lambda *_: sys.exit(0))
    server.settimeout(POLL_S)
    with server:
        while not is_orphan(parent):
            try:
                with server.accept()[0] as client:
                    _answer(client, folder)
            except TimeoutError, ConnectionError:
                continue  # nobody has called, or the caller has left
    remove_if_temporary(folder)
    return 0


def _answer(client: socket.socket, folder: str) -> None:
    client.settimeout(_CLIENT_S)
    path = client.recv(_REQUEST_BYTES_MAX).partition(b" ")[2].partition(b" ")[0].decode(errors="replace")
    body = {"/health": b'{"health":"true"}', DATA_DIR_PATH: os.fsencode(folder)}.get(path)
    status, body = (b"501 Not Implemented", _NO_STORE) if body is None else (b"200 OK", body)
    client.sendall(b"HTTP/1.1 %s\r\nContent-Length: %d\r\nConnection: close\r\n\r\n%s" % (status, len(body), body))


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
