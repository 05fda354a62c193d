"""Faults of Services are refused if a proxy would not apply them."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from chaos.cluster.proxies import why_no_orders
from controlplane.base.directories import socket_address
from controlplane.local.cluster import LocalCluster
from controlplane.local.spec import plan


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
    assert "node-1 runs an older release" in str(why_no_orders(local))
