"""A database, and callers that each have at most one defect."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

_DATABASE = """
import os, socketserver
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while data := self.request.recv(1):
            self.request.send(data)
class Server(socketserver.ThreadingTCPServer):
    request_queue_size, daemon_threads, handle_error = 512, True, lambda *_: None
Server((os.environ["POD_IP"], 5432), Echo).serve_forever()
"""
_CALLER = """
import http.server, os, socket, sys, time
kind, kept = sys.argv[1], None
def connect():
    return socket.create_connection(("db", 5432), None if kind in ("patient", "brittle") else 1)
def ask(sock):
    return sock.send(b"?") and sock.recv(1)
while kind == "brittle" and not kept:
    try:
        kept = sock if ask(sock := connect()) else None
    except OSError:
        time.sleep(0.2)
def works():
    for _ in range(12 if kind == "stormy" else 1):
        try:
            if kept:
                kept.settimeout(0.5)
                return ask(kept)
            with connect() as sock:
                return ask(sock)
        except TimeoutError:
            break
        except OSError:
            pass
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200 if (self.path == "/live" and kind != "probed") or works() else 503)
        self.end_headers()
class Server(http.server.ThreadingHTTPServer):
    request_queue_size, handle_error = 512, lambda *_: None
Server((os.environ["POD_IP"], 8080), Handler).serve_forever()
"""


def _workload(name: str, port: int, program: str, cluster_ip: str = "", **fields: Any) -> list[dict[str, Any]]:
    labels, metadata = {"app": name}, {"name": name}
    ready = {"tcpSocket": {"port": port}, "periodSeconds": 1}
    container = {"name": name, "image": "host", "command": ["python3", "-ISc", program, name], "readinessProbe": ready}
    pod = {"terminationGracePeriodSeconds": 1, "containers": [container | fields]}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    served = {"selector": labels, "clusterIP": cluster_ip, "ports": [{"port": port}]}
    return [
        {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": served},
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec},
    ]


def write_application(folder: Path, *callers: str, is_headless: bool = False) -> str:
    """Write the manifests, and return their path. Callers: sound, patient, probed, stormy and brittle."""
    live = {"httpGet": {"path": "/live", "port": 8080}, "periodSeconds": 2, "initialDelaySeconds": 5}
    objects = _workload("db", 5432, _DATABASE, "None" * is_headless)
    objects += [one for name in callers for one in _workload(name, 8080, _CALLER, livenessProbe=live)]
    (folder / "app.yaml").write_text("\n---\n".join(map(json.dumps, objects)))
    return str(folder / "app.yaml")
