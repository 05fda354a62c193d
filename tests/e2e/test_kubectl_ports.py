"""The real kubectl with a running pod: port-forwarding, resource usage, latest log lines."""

from __future__ import annotations

import json
import re
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.kubectl_support import Kubectl
from tests.e2e.support import PATIENCE_S, Qd, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.needs("kubectl", "kubernetes-client")]

BIG_BYTES = 50_000_000
#: Serves the files of its folder, and prints a line for each request. With its default backlog of five connections, the
#: kernel would drop the others whenever the server has to wait for a processor.
SERVER = (
    "import runpy, socketserver; socketserver.TCPServer.request_queue_size = 128; "
    "runpy.run_module('http.server', run_name='__main__')"
)
SERVE = f'head -c {BIG_BYTES} /dev/zero > big && echo hello > small && exec python3 -c "{SERVER}" -b $POD_IP 8080'
READY = {"tcpSocket": {"port": 8080}}
FILES = [
    {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "files", "labels": {"app": "files"}},
        "spec": {
            "containers": [{"name": "main", "image": "host", "command": ["sh", "-c", SERVE], "readinessProbe": READY}]
        },
    },
    {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "files"},
        "spec": {"selector": {"app": "files"}, "ports": [{"port": 80, "targetPort": 8080}]},
    },
]


@pytest.fixture(scope="module")
def kubectl(shared_cluster: Qd) -> Kubectl:
    manifest = shared_cluster.folder / "files.json"
    manifest.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": FILES}))
    kubectl = Kubectl(shared_cluster)
    kubectl("apply", "--validate=false", "-f", str(manifest))
    kubectl("wait", "--for=condition=Ready", "pod/files", "--timeout=100s")
    return kubectl


@pytest.fixture
def address(kubectl: Kubectl) -> Iterator[str]:
    """The local address that forwards to a port of the Service."""
    forward = subprocess.Popen(
        ["kubectl", "port-forward", "service/files", ":80"], env=kubectl.environment, stdout=subprocess.PIPE, text=True
    )
    try:
        assert forward.stdout is not None
        found = re.match(r"Forwarding from (127\.0\.0\.1:\d+) -> 8080", forward.stdout.readline())
        assert found is not None
        yield found[1]
        assert forward.poll() is None
    finally:
        forward.terminate()
        forward.communicate()


def fetch(url: str) -> bytes:
    with urllib.request.urlopen(url, timeout=60) as answer:
        body: bytes = answer.read()
        return body


def test_a_forwarded_port_carries_many_requests_at_once_and_a_long_answer(address: str) -> None:
    with ThreadPoolExecutor(50) as pool:
        answers = list(pool.map(fetch, [f"http://{address}/small"] * 50))
    assert answers == [b"hello\n"] * 50
    assert len(fetch(f"http://{address}/big")) == BIG_BYTES


def test_top_shows_what_pods_and_nodes_use(kubectl: Kubectl) -> None:
    heads, pod = kubectl("top", "pod", "files", "--containers").splitlines()
    assert heads.split()[-3:] == ["NAME", "CPU(cores)", "MEMORY(bytes)"]
    assert pod.split()[:2] == ["files", "main"]
    assert 1 <= int(pod.split()[3].removesuffix("Mi")) < 100
    assert kubectl("top", "node").splitlines()[1].split()[0] == "node-1"


def test_logs_are_chosen_by_time_and_cut_by_length(kubectl: Kubectl, address: str) -> None:
    fetch(f"http://{address}/small?old")
    wait_until(lambda: "?old" in kubectl("logs", "files"), PATIENCE_S)
    time.sleep(4)

    def latest() -> str:
        fetch(f"http://{address}/small?new")
        return kubectl("logs", "files", "--since=3s")

    wait_until(lambda: "?new" in latest(), PATIENCE_S)
    assert "?old" not in latest()
    assert kubectl("logs", "files", "--limit-bytes=9") == "127.0.0.1"
