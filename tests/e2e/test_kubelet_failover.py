"""A kubelet that has joined at the address of ``qd address api`` survives the loss of a replica's machine."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.kubelets import NEEDS_KUBELET, WEB, MixedCluster, booted, in_background, named, need_kubelets, running
from tests.e2e.machines import PATIENCE_S, machines_on
from tests.e2e.support import QD, wait_until

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(900), NEEDS_KUBELET]


def test_a_kubelet_follows_the_address_to_the_next_holder(tmp_path: Path) -> None:
    need_kubelets(tmp_path)
    names = ["m1", "m2", "m3", "k1"]
    with machines_on(tmp_path, names, network=380) as machines, booted(machines, "k1", bridge=False) as k1:
        machines.type("m1", "server", "--no-node")
        for name in ("m2", "m3"):
            machines.join(name, "m1", "--no-node")
        (tmp_path / "m3" / "pki" / "ca.key").unlink()  # this machine must ask another one for its certificate
        address = machines.hosts.address("m1") + "00"
        machines.qd("m1", "address", "api", address)
        created = machines.ask("m1", *machines.command("m1"), "token", "create", "--kubelet", "--pod-network")
        network, kubeadm = created.stdout.splitlines()
        assert kubeadm.startswith(f"kubeadm join {address}:7410 ")
        assert "warning" not in created.stderr
        in_background(k1, network)
        k1.ok(kubeadm)

        (lost,) = machines.hosts.holders(address)
        cluster = MixedCluster(k1, tmp_path / ("m2" if lost == "m1" else "m1") / "kubeconfig")
        cluster.wait_ready("k1")
        cluster.start("before", running(WEB))
        machines.ask(lost, "ip", "link", "set", "eth0", "down")
        machines.die(lost)

        def renewed() -> str:
            return cluster.run("get lease k1 -n kube-node-lease -o jsonpath={.spec.renewTime}").stdout

        wait_until(renewed, PATIENCE_S)
        last = renewed()
        wait_until(lambda: renewed() > last, PATIENCE_S)
        cluster.apply(named("v1", "Service", "after", spec={"selector": {"app": "after"}, "ports": [{"port": 8080}]}))
        cluster.start("after", running(WEB))
        fetch = "exec before -- timeout 5 wget -qO- http://after.default.svc.cluster.local:8080"
        wait_until(lambda: cluster.run(fetch).stdout == "after\n", PATIENCE_S)
        assert cluster.get("pod before")["status"]["containerStatuses"][0]["restartCount"] == 0
        assert cluster.get("events --field-selector=reason=NodeNotReady")["items"] == []

        k1.ok(f"{QD} uninstall --yes")
        left = k1.ok("nft list tables; ls /etc/cni/net.d /var/lib; ip link; ip route show table all")
        assert [word for word in ("quarterdeck", "qd-pods", "240.42.", "10.43.") if word in left] == []
