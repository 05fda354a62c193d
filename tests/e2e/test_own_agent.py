"""The agent in examples/agent joins with a token, runs a Deployment through a killed leader, and is monitored."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest

from controlplane.qd.local_cluster.cluster import LocalCluster
from tests.e2e.prometheus import running_prometheus
from tests.e2e.support import PATIENCE_S, REPOSITORY, Qd, wait_until

pytestmark = pytest.mark.needs("prometheus", "prometheus")

PORT_BASE = "22600"
EXAMPLE = REPOSITORY / "examples" / "agent"
NODE = "example-agent"


def command_without_quarterdeck(folder: Path) -> list[str]:
    """Return the agent's command line. Its Python sees only grpcio, protobuf and the modules generated from proto/."""
    folder.mkdir()
    proto = REPOSITORY / "proto"
    files = [*proto.glob("quarterdeck/v1/*.proto"), *proto.glob("k8s/*.proto")]
    protoc = ["grpc_tools.protoc", f"-I{proto}", f"--python_out={folder}", f"--grpc_python_out={folder}", *files]
    subprocess.run([sys.executable, "-m", *protoc], check=True)
    libraries = Path(find_spec("grpc").origin).parents[1]
    for name in ("grpc", "google", "typing_extensions.py"):
        (folder / name).symlink_to(libraries / name)
    return ["env", f"PYTHONPATH={folder}", sys.executable, "-Su", str(EXAMPLE / "agent.py")]


@contextmanager
def started(qd: Qd, command: Sequence[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command as in a terminal, and press Ctrl-C at the end."""
    environment = qd.environment | {"MAKEFLAGS": "PIP=true"}  # make must not install into the environment of the tests
    with log.open("wb") as output:
        child = subprocess.Popen(
            command, cwd=REPOSITORY, env=environment, stdout=output, stderr=output, start_new_session=True
        )
    try:
        yield child
    finally:
        with suppress(ProcessLookupError):
            os.killpg(child.pid, signal.SIGINT)
        child.wait(PATIENCE_S)
        print(log.read_text())  # noqa: T201 - pytest shows it after a failure
    assert "Traceback" not in log.read_text()


def pod_processes(parent: subprocess.Popen[bytes]) -> set[int]:
    found = set()
    for child in psutil.Process(parent.pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if child.cmdline() == ["sleep", "infinity"]:
                found.add(child.pid)
    return found


def ready_pods(qd: Qd) -> set[str]:
    """Return the names of all pods, or no names while a pod is not ready on the example's node."""
    pods = json.loads(qd.ok("get", "pods", "-o", "json").stdout)["items"]
    for pod in pods:
        conditions = {one["type"]: one["status"] for one in pod["status"].get("conditions", ())}
        if (pod["spec"].get("nodeName"), conditions.get("Ready")) != (NODE, "True"):
            return set()
    return {pod["metadata"]["name"] for pod in pods}


def wait_for_pods(qd: Qd, count: int) -> set[str]:
    return wait_until(lambda: len(pods := ready_pods(qd)) == count and pods, PATIENCE_S)


def test_the_example_agent_runs_a_deployment_through_a_killed_leader(qd: Qd) -> None:
    qd.ok("local", "up", "--nodes", "1", "--port-base", PORT_BASE)
    config = qd.folder / "prometheus.yml"
    config.write_text(qd.ok("prometheus").stdout.replace("scrape_interval: 5s", "scrape_interval: 1s"))
    log = qd.folder / "agent.log"
    command = [sys.executable, "-m", "tools.local_join", str(qd.root), *command_without_quarterdeck(qd.folder / "lib")]
    with started(qd, command, log) as agent, running_prometheus(config) as prometheus:
        qd.ok("apply", "-f", str(EXAMPLE / "deployment.yaml"))
        pods = wait_for_pods(qd, 2)
        processes = pod_processes(agent)
        assert len(processes) == 2

        # The agent loses the leader and its own replica at once.
        own = log.read_text().rpartition("welcomed by ")[2].split()[0]
        qd.ok("leader", "move", own)
        assert qd.kill_leader() == own
        qd.ok("scale", "deployment/on-example-agent", "--replicas", "3")
        assert wait_for_pods(qd, 3) > pods
        assert pod_processes(agent) > processes
        LocalCluster.open(qd.root).start(own)

        for job in ("kubelet", "cadvisor", "kubelet-resource"):
            prometheus.wait_for_targets(job, f"{NODE} up", "node-1 up")
        wait_until(lambda: prometheus.query(f'example_agent_pods{{node="{NODE}"}} == 3'), PATIENCE_S)

        qd.ok("scale", "deployment/on-example-agent", "--replicas", "1")
        wait_for_pods(qd, 1)
        assert len(pod_processes(agent)) == 1
        qd.wait_healthy()
    assert agent.returncode == 0
    assert "is not stored" not in log.read_text()
    assert "quarterdeck.dev/stopped" in qd.ok("get", "node", NODE, "-o", "json").stdout

    # The agent returns with its certificate, which is old enough for a renewal.
    certificate = qd.root / NODE / "node.pem"
    first = certificate.read_text()
    os.utime(certificate, (0, 0))
    with started(qd, ["make", "agent"], log) as agent:
        wait_until(lambda: certificate.read_text() != first and pod_processes(agent), PATIENCE_S)
        wait_for_pods(qd, 1)
    assert certificate.stat().st_mode & 0o777 == 0o600
