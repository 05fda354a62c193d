"""Helpers for tests that run programs of Kubernetes' control plane beside a local cluster."""

from __future__ import annotations

import json
import random
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from controlplane.local.ports import is_free
from controlplane.qd.local_cluster.spec import PORT_BASE_MAX
from tests.e2e.kubectl_support import Kubectl
from tests.e2e.support import Qd, wait_until

#: Stock programs and their caches need long to start on a busy machine.
WAIT_S = 300.0
#: Flags for kube-controller-manager. With the default times, it loses its Lease on a busy machine.
CONTROLLER_FLAGS = (
    "--secure-port=0",
    "--flex-volume-plugin-dir=plugins",
    "--leader-elect-lease-duration=50s",
    "--leader-elect-renew-deadline=45s",
)
#: Go writes this command and the false field differently in JSON than Python does.
_CONTAINER = {"name": "main", "image": "host", "command": ["sh", "-c", "true && exec sleep 9999 # é"], "tty": False}


def free_port_base() -> int:
    """A number below the ephemeral ports from which the next 120 ports are free."""
    bases = range(31_200, PORT_BASE_MAX + 1, 120)
    for base in random.sample(bases, len(bases)):
        if all(is_free(f"127.0.0.1:{port}") for port in range(base, base + 120)):
            return base
    raise AssertionError("no range of ports is free")


@contextmanager
def local_cluster(folder: Path, *, nodes: int, replicas: int = 1) -> Iterator[tuple[Qd, Kubectl, str]]:
    """Run a local cluster. Yield its commands, and the addresses of its replicas."""
    qd, base = Qd(folder), free_port_base()
    try:
        sizes = ("--replicas", str(replicas), "--nodes", str(nodes))
        qd.ok("local", "up", *sizes, "--port-base", str(base), "--timeout", str(WAIT_S), timeout_s=2 * WAIT_S)
        yield qd, Kubectl(qd), ",".join(f"127.0.0.1:{base + 10 * i}" for i in range(1, replicas + 1))
    finally:
        qd.clean_up()


@contextmanager
def program(log: Path, *argv: object) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program for the duration of the block, and then kill it."""
    with log.open("ab") as output:
        process = subprocess.Popen([str(word) for word in argv], stdout=output, stderr=output, cwd=log.parent)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def eventually(holds: Callable[[], object]) -> None:
    """Wait for a condition. It is checked once a second, because each check starts a program."""
    wait_until(holds, WAIT_S, period_s=1)


def apply(kubectl: Kubectl, *objects: dict[str, Any]) -> None:
    file = Path(kubectl.environment["HOME"]) / "manifest.json"
    file.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
    kubectl("apply", "--validate=false", "-f", str(file))


def items(kubectl: Kubectl, *argv: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(kubectl("get", *argv, "-o", "json"))["items"]
    return found


def workload(kind: str, name: str, *, pod: dict[str, Any] | None = None, **spec: object) -> dict[str, Any]:
    """A workload whose pods sleep. ``pod`` has further fields of their spec."""
    labels = {"app": name}
    pod_spec = {"containers": [_CONTAINER], "terminationGracePeriodSeconds": 1, **(pod or {})}
    spec["template"] = {"metadata": {"labels": labels}, "spec": pod_spec}
    if kind != "Job":
        spec["selector"] = {"matchLabels": labels}
    version = "batch/v1" if kind == "Job" else "apps/v1"
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}


def service(name: str) -> dict[str, Any]:
    spec = {"selector": {"app": name}, "ports": [{"port": 80}]}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}


#: One workload of each kind, with four pods on a cluster of one node.
WORKLOADS = (
    workload("Deployment", "web", replicas=1),
    workload("StatefulSet", "db", replicas=1, serviceName="db"),
    workload("DaemonSet", "daemon"),
    workload("Job", "batch", pod={"restartPolicy": "Never"}),
    service("web"),
)


def running_pods(kubectl: Kubectl) -> set[tuple[str, str, int]]:
    """Name, uid and restart count of every pod that runs and is not being deleted."""
    return {
        (pod["metadata"]["name"], pod["metadata"]["uid"], pod["status"]["containerStatuses"][0]["restartCount"])
        for pod in items(kubectl, "pods")
        if pod["status"]["phase"] == "Running" and "deletionTimestamp" not in pod["metadata"]
    }


def holder(kubectl: Kubectl, lease: str) -> str:
    """The holder of a Lease in ``kube-system``, or an empty string."""
    return kubectl.run("get", "lease", "-n", "kube-system", lease, "-o", "jsonpath={.spec.holderIdentity}").stdout
