"""Liveness and readiness probes."""

import time

from tests.conformance.pods import container, look, named, place, ready
from tests.conformance.support import pod

#: Answers each request with 200, after SECONDS (0: never) with 500.
WEB = """
import http.server, time
start = time.monotonic()
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(500 if SECONDS and time.monotonic() - start > SECONDS else 200)
        self.end_headers()
http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
"""
#: gRPC's health service, as HTTP/2 frames: settings; then for each request headers, the message «status: SERVING»,
#: trailers.
HEALTH = r"""
import socketserver
def frame(kind, flags, stream, data=b""):
    return len(data).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + data
def field(name, value):
    return b"\0" + bytes([len(name)]) + name + bytes([len(value)]) + value
class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        self.rfile.read(24)
        self.wfile.write(frame(4, 0, 0))
        while len(head := self.rfile.read(9)) == 9:
            kind, flags, stream = head[3], head[4], int.from_bytes(head[5:], "big")
            data = self.rfile.read(int.from_bytes(head[:3], "big"))
            if kind in (4, 6) and not flags & 1:
                self.wfile.write(frame(kind, 1, 0, data if kind == 6 else b""))
            if kind == 0 and flags & 1:
                self.wfile.write(frame(1, 4, stream, b"\x88" + field(b"content-type", b"application/grpc"))
                                 + frame(0, 0, stream, b"\0\0\0\0\2\x08\1")
                                 + frame(1, 5, stream, field(b"grpc-status", b"0")))
class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
Server(("", 5000), Handler).serve_forever()
"""


def server(text, seconds=0):
    return ["python3", "-c", text.replace("SECONDS", str(seconds))]


def probed(kind, command, probe, **timing):
    """A pod with one probe, which has a generous time to answer and a first delay: the machine may be busy."""
    return pod(
        "one",
        command,
        container={
            f"{kind}Probe": {
                **probe,
                "initialDelaySeconds": 10,
                "periodSeconds": 2,
                "timeoutSeconds": 10,
                "failureThreshold": 1,
                **timing,
            }
        },
    )


HEALTHZ = {"httpGet": {"path": "/healthz", "port": 8080}}
FILE = {"exec": {"command": ["cat", "/tmp/health"]}}


@named(
    "command, probe",
    {
        "[sig-node] Probing container should *not* be restarted with a /healthz http liveness probe": (
            server(WEB),
            HEALTHZ,
        ),
        "[sig-node] Probing container should *not* be restarted with a GRPC liveness probe": (
            server(HEALTH),
            {"grpc": {"port": 5000}},
        ),
        '[sig-node] Probing container should *not* be restarted with a exec "cat /tmp/health" liveness probe': (
            "echo ok > /tmp/health; sleep 600",
            FILE,
        ),
        "[sig-node] Probing container should *not* be restarted with a tcp:8080 liveness probe": (
            server(WEB, 10),
            {"tcpSocket": {"port": 8080}},
        ),
    },
)
def test_alive(api, ns, command, probe):
    """A container whose liveness probe succeeds is not restarted."""
    place(api, ns, probed("liveness", command, probe))
    ready(api, ns, "one")
    time.sleep(40)
    status = container(look(api, ns, "one"))
    assert status["restartCount"] == 0, status
    assert status["state"]["running"], status


@named(
    "command, probe, restarts",
    {
        "[sig-node] Probing container should be restarted with a /healthz http liveness probe": (
            server(WEB, 10),
            HEALTHZ,
            1,
        ),
        "[sig-node] Probing container should be restarted with a GRPC liveness probe": (
            server(HEALTH),
            {"grpc": {"port": 2333}},
            1,
        ),
        '[sig-node] Probing container should be restarted with a exec "cat /tmp/health" liveness probe': (
            "echo ok > /tmp/health; sleep 10; rm /tmp/health; sleep 600",
            FILE,
            1,
        ),
    },
)
def test_restarted(api, ns, command, probe, restarts):
    """A container is restarted each time its liveness probe fails."""
    place(api, ns, probed("liveness", command, probe))
    seen = [0]
    for _ in range(restarts):
        seen.append(
            api.wait(
                lambda: (count := container(look(api, ns, "one"))["restartCount"]) != seen[-1] and count,
                240,
                f"restarted {seen}",
            )
        )
    assert seen == [*range(restarts + 1)]


def test_ready_after_delay(api, ns):
    """[sig-node] Probing container with readiness probe should not be ready before initial delay and never restart"""
    place(api, ns, probed("readiness", server(WEB), HEALTHZ, initialDelaySeconds=15))
    found = ready(api, ns, "one")
    turned = next(one["lastTransitionTime"] for one in found["status"]["conditions"] if one["type"] == "Ready")
    started = container(found)["state"]["running"]["startedAt"]

    def parse(stamp):
        return time.mktime(time.strptime(stamp, "%Y-%m-%dT%H:%M:%SZ"))

    assert parse(turned) - parse(started) >= 14, (started, turned)
    time.sleep(5)
    assert container(look(api, ns, "one"))["restartCount"] == 0


def test_never_ready(api, ns):
    """[sig-node] Probing container with readiness probe that fails should never be ready and never restart"""
    place(api, ns, probed("readiness", "sleep 600", {"exec": {"command": ["false"]}}, initialDelaySeconds=0))
    api.wait(lambda: container(look(api, ns, "one"))["state"]["running"], 60, "started")
    for _ in range(30):
        status = container(look(api, ns, "one"))
        assert (status["ready"], status["restartCount"]) == (False, 0), status
        time.sleep(1)
