"""An HTTP proxy that asks for a password, and connects every tunnel to one server."""

from __future__ import annotations

import base64
import select
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from controlplane.base.processes.options import split_address

#: systemd must not expand the dollar sign.
PASSWORD = "pass$word"


@contextmanager
def proxy_to(target: str, *, address: str) -> Iterator[str]:
    """Serve at an address, and yield the proxy's URL."""

    class Tunnel(BaseHTTPRequestHandler):
        def do_CONNECT(self) -> None:
            if self.headers["Proxy-Authorization"] != f"Basic {base64.b64encode(f'me:{PASSWORD}'.encode()).decode()}":
                self.send_error(407)
                return
            with socket.create_connection(split_address(target)) as server, suppress(ConnectionError):
                self.send_response(200)
                self.end_headers()
                other = {server: self.connection, self.connection: server}
                while data := (sender := select.select(list(other), [], [])[0][0]).recv(1 << 16):
                    other[sender].sendall(data)

    with ThreadingHTTPServer((address, 0), Tunnel) as proxy:
        threading.Thread(target=proxy.serve_forever).start()
        try:
            yield f"http://me:{PASSWORD}@{address}:{proxy.server_port}"
        finally:
            proxy.shutdown()
