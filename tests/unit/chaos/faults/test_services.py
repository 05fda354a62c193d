"""Faults of Services find their callers, and are refused if a proxy would not apply them."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from chaos.cluster.proxies import ALL_PODS, caller_pods, why_no_orders
from controlplane.base.files.directories import socket_address
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from node.layout import Layout, write_json


def test_an_agent_that_takes_no_orders_is_named_with_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    local = LocalCluster(tmp_path, plan(replicas=1, nodes=1, port_base=20_000))
    monkeypatch.setattr(local.processes, "pid", {"node-1": 2}.get)
    (tmp_path / "run").mkdir(exist_ok=True)
    with socket.socket(socket.AF_UNIX) as sock, socket_address(local.fault_socket("node-1")) as path:
        sock.bind(path)
        sock.listen()
        assert why_no_orders(local) is None
    assert "node-1 does not run the userspace proxy" in str(why_no_orders(local))


@pytest.mark.parametrize(("ip", "helper_pid"), [("127.128.0.2", 0), ("240.0.0.2", 7)])
def test_callers_are_found_although_a_node_has_never_started(tmp_path: Path, ip: str, helper_pid: int) -> None:
    local = LocalCluster(tmp_path, plan(replicas=1, nodes=2, port_base=20_000))
    layout = Layout(local.node_dir("node-1"))
    layout.records("uid").mkdir(parents=True)
    layout.pod_manifest("uid").write_bytes(Pod(metadata={"name": "cart", "namespace": "shop"}).SerializeToString())
    write_json(layout.pod_facts("uid"), {"ip": ip})
    write_json(layout.pod_network("uid"), {"pid": 7})
    assert caller_pods(local, ALL_PODS) == [("uid", "shop/pod/cart", ip, "", helper_pid)]
