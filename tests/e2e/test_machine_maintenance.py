"""What the clients of an application see while machines with nftables are maintained, or lose their link or power."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.machines import PATIENCE_S, Machines, machines_on
from tests.e2e.support import wait_until

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(600)]

NAMES = ("m1", "m2", "m3")
NODE_PORT = 30080
#: A server that ends at once after SIGTERM.
SERVER = """
import socket
server = socket.create_server(("", 8080))
while True:
    with server.accept()[0] as connection:
        connection.send(b"ok")
"""


def workload(kind: str, name: str, replicas: int) -> dict[str, Any]:
    probe = {"tcpSocket": {"port": 8080}, "periodSeconds": 1}
    container = {"name": name, "image": "host", "command": ["python3", "-c", SERVER], "readinessProbe": probe}
    template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}}
    spec = {"replicas": replicas, "selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


def apply(machines: Machines, *objects: dict[str, Any], on: str = "m1") -> None:
    path = machines.folder / "objects.json"
    path.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
    machines.qd(on, "apply", "-f", "examples/privileged/default.yaml", "-f", str(path))


def ready_pods(machines: Machines, app: str, on: str = "m1") -> dict[str, str]:
    """The nodes of the ready pods by their uids."""
    pods = json.loads(machines.qd(on, "get", "pods", "-l", f"app={app}", "-o", "json"))["items"]
    return {
        pod["metadata"]["uid"]: pod["spec"]["nodeName"]
        for pod in pods
        if any((c["type"], c["status"]) == ("Ready", "True") for c in pod["status"].get("conditions", ()))
    }


def wait_for_web(machines: Machines, *nodes: str) -> None:
    wait_until(lambda: sorted(ready_pods(machines, "web").values()) == [*nodes], PATIENCE_S)


@contextmanager
def no_failed_connection(machines: Machines, via: str) -> Iterator[None]:
    """Open 50 connections a second to the node port of a machine."""
    done, outcomes = threading.Event(), []

    def connect() -> None:
        while not done.wait(0.02):
            try:
                with socket.create_connection((machines.hosts.address(via), NODE_PORT), 5) as connection:
                    outcomes.append(connection.recv(2).decode())
            except OSError as error:
                outcomes.append(str(error))

    client = threading.Thread(target=connect)
    client.start()
    try:
        yield
    finally:
        done.set()
        client.join()
    assert set(outcomes) == {"ok"}, [one for one in outcomes if one != "ok"]


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with machines_on(tmp_path, NAMES, network=424) as made:
        made.form_cluster(NAMES)
        wait_until(lambda: made.qd("m1", "get", "nodes").count(" Ready") == len(NAMES), PATIENCE_S)
        yield made


def test_no_new_connection_fails_in_a_rebalance_a_rollout_a_drain_or_a_clean_stop(machines: Machines) -> None:
    spec = {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 8080, "nodePort": NODE_PORT}]}
    service = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec}
    machines.qd("m1", "cordon", "m1", "m3")
    apply(machines, workload("Deployment", "web", 3), service)
    wait_for_web(machines, "m2", "m2", "m2")
    machines.qd("m1", "uncordon", "m1", "m3")
    assert "risk: all 3 ready pods of Deployment default/web run on m2" in machines.qd("m1", "status", "--check")
    with no_failed_connection(machines, "m1"):
        assert "2 pods moved" in machines.qd("m1", "rebalance")
        wait_for_web(machines, *NAMES)
    with no_failed_connection(machines, "m1"):
        machines.qd("m1", "rollout", "restart", "deployment/web")
        machines.qd("m1", "rollout", "status", "deployment/web")
        wait_until(lambda: "Terminating" not in machines.qd("m1", "get", "pods"), PATIENCE_S)
    with no_failed_connection(machines, "m1"):
        machines.qd("m1", "drain", "m2")
        machines.qd("m1", "uncordon", "m2")
        wait_until(lambda: len(ready_pods(machines, "web")) == 3, PATIENCE_S)
        machines.qd("m1", "rebalance")
        wait_for_web(machines, *NAMES)
    for stopped in ("m3", "m1"):
        machines.qd("m2", "leader", "move", "m1")
        with no_failed_connection(machines, "m2"):
            machines.stop(stopped)
        machines.plug_in(stopped)
        wait_until(lambda: machines.ask("m2", *machines.command("m2"), "status", "--check").returncode == 0, PATIENCE_S)


def test_a_stateful_pod_outlasts_a_link_outage_and_leaves_a_machine_that_is_out_of_service(machines: Machines) -> None:
    apply(machines, workload("StatefulSet", "db", 3))
    wait_until(lambda: len(ready_pods(machines, "db")) == 3, PATIENCE_S)
    before = ready_pods(machines, "db")
    machines.qd("m2", "leader", "move", "m1")
    for name in ("m1", "m3"):
        machines.link_down(name)
        wait_until(lambda name=name: name not in ready_pods(machines, "db", on="m2").values(), PATIENCE_S)
        machines.link_up(name)
        wait_until(lambda: ready_pods(machines, "db", on="m2") == before, PATIENCE_S)
    machines.pull_plug("m3")
    taint = {"key": "node.kubernetes.io/out-of-service", "value": "nodeshutdown", "effect": "NoExecute"}
    apply(machines, {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "m3"}, "spec": {"taints": [taint]}})
    wait_until(lambda: [node != "m3" for node in ready_pods(machines, "db").values()] == [True] * 3, PATIENCE_S)
    machines.plug_in("m3")
    wait_until(lambda: "it is back, but gets no pods" in machines.qd("m1", "status"), PATIENCE_S)
    assert "m3" not in ready_pods(machines, "db").values()
