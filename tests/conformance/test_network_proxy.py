"""The API server's proxy to pods and Services."""

import json

import pytest

from tests.conformance.objects import Space, service
from tests.conformance.support import pod

#: Answers every method with JSON of the method, the path and the port.
ECHO = """import http.server as h, json, sys, threading
class H(h.BaseHTTPRequestHandler):
    def __getattr__(self, name):
        if name.startswith("do_"): return self.answer
        raise AttributeError(name)
    def answer(self):
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        body = json.dumps([self.command, self.path, self.server.server_port]).encode()
        self.send_response(200); self.send_header("Content-Length", str(len(body))); self.end_headers()
        if self.command != "HEAD": self.wfile.write(body)
for port in sys.argv[1:]: threading.Thread(target=h.ThreadingHTTPServer(("", int(port)), H).serve_forever).start()
"""
METHODS = ("DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT")


@pytest.fixture
def at(api, ns):
    at = Space(api, ns)
    ports = [{"name": "one", "containerPort": 80}, {"name": "two", "containerPort": 8080}]
    probe = {"tcpSocket": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 10}
    at.create(
        "pods", pod("app", ["python3", "-c", ECHO, "80", "8080"], container={"ports": ports, "readinessProbe": probe})
    )
    at.create(
        "services",
        service(ports=[{"name": "a", "port": 80, "targetPort": "one"}, {"name": "b", "port": 81, "targetPort": 8080}]),
    )
    at.ready("app=app", 1)
    return at


def asked(at, method, path):
    """Send a request through the proxy, and return the echo. The response to HEAD has no echo."""

    def look():
        status, answer = at.api.request(
            method, path, raw=True, body="{}" if method in ("PATCH", "POST", "PUT") else None
        )
        assert status == 200, f"{method} {path}: {status} {answer[:200]}"
        return json.loads(answer) if answer else ["HEAD"]

    return at.api.wait(look, 15, f"{method} {path}")


def test_proxy(at):
    """[sig-network] Proxy version v1 should proxy through a service and a pod"""
    for where, port in (
        ("services/web:a", 80),
        ("services/http:web:a", 80),
        ("services/web:b", 8080),
        ("services/web:81", 8080),
        ("pods/app", 80),
        ("pods/app:80", 80),
        ("pods/app:8080", 8080),
        ("pods/http:app:8080", 8080),
    ):
        assert asked(at, "GET", f"{at.path(where)}/proxy/") == ["GET", "/", port]


def test_proxy_methods(at):
    """[sig-network] Proxy version v1 A set of valid responses are returned for both pod and service Proxy"""
    for where in ("pods/app", "services/web:a"):
        for method in METHODS:
            # without a slash at the end a GET may be sent on to one with it
            slash = "/" if method in ("GET", "HEAD") else ""
            assert asked(at, method, f"{at.path(where)}/proxy{slash}?method={method}")[:1] == [method]


def test_proxy_paths(at):
    """[sig-network] Proxy version v1 A set of valid responses are returned for both pod and service ProxyWithPath"""
    for where in ("pods/app", "services/web:a"):
        for method in METHODS:
            answer = asked(at, method, f"{at.path(where)}/proxy/some/path/with/{method}")
            assert answer == ["HEAD"] or answer == [method, f"/some/path/with/{method}", 80]
