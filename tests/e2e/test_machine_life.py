"""Machines are lost, moved, removed and uninstalled, with the default settings of a new cluster."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.machines import PATIENCE_S, Machines, machines_on
from tests.e2e.support import QD, wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(900)]

NAMES = ("m1", "m2", "m3", "m4")
#: A pod that reads its own service account's permissions through the Service ``kubernetes``. It has a mount and a
#: control group.
_POD = """
apiVersion: v1
kind: Pod
metadata: {name: NODE}
spec:
  nodeName: NODE
  volumes: [{name: memory, emptyDir: {medium: Memory}}]
  containers:
    - name: main
      image: host
      resources: {limits: {memory: 200Mi}}
      volumeMounts: [{name: memory, mountPath: /tmp/memory}]
      command:
        - sh
        - -c
        - |
          cd /var/run/secrets/kubernetes.io/serviceaccount
          until curl -fsS --noproxy '*' --cacert ca.crt -H "Authorization: Bearer $(cat token)" \\
            https://$KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT/api; do sleep 1; done
          echo "at $KUBERNETES_SERVICE_HOST"; exec sleep 1000000
"""
_NETWORK = "ip -o link; ip -4 -o address; ip -4 route show table all; ip rule; nft list ruleset; sysctl -e net.ipv4"


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with machines_on(tmp_path, NAMES, network=451) as made:
        yield made


def start(machines: Machines, *replicas: str, nodes: tuple[str, ...] = (), more: tuple[str, ...] = ()) -> None:
    """Create a cluster on m1, and let the other machines join."""
    machines.type("m1", "server", *more)
    _, as_node = machines.join_commands("m1")
    for name in replicas:
        machines.join(name, "m1", *more)
    for name in nodes:
        machines.type(name, *as_node, *more)
    wait_until(lambda: len(ready_nodes(machines, "m1")) == 1 + len(replicas) + len(nodes), PATIENCE_S)


def ready_nodes(machines: Machines, name: str) -> set[str]:
    done = machines.ask(name, *machines.command(name), "status", "-o", "json")
    return {node["name"] for node in json.loads(done.stdout)["nodes"] if node["ready"]} if done.stdout else set()


def run_client_pod(machines: Machines, node: str) -> None:
    (machines.folder / "pod.yaml").write_text(_POD.replace("NODE", node))
    machines.qd("m1", "apply", "-f", "examples/privileged/default.yaml")
    machines.qd("m1", "apply", "-f", "pod.yaml")
    logs = (*machines.command("m1"), "logs", node)
    wait_until(lambda: "at 10.43.0.1" in machines.ask("m1", *logs).stdout, PATIENCE_S)


def test_all_machines_get_new_addresses(machines: Machines) -> None:
    machines.store = "embedded"  # the new network has no route to an etcd
    start(machines, "m2", "m3", nodes=("m4",))
    run_client_pod(machines, "m4")
    for name in reversed(NAMES):
        assert machines.stop(name) == 0
    for number, name in enumerate(NAMES, 11):
        moved = machines.ask(name, "sh", "-c", f"ip address flush eth0 && ip address add 192.0.2.{number}/24 dev eth0")
        assert moved.returncode == 0, moved.stderr
        machines.type(name, "server", "--address", f"192.0.2.{number}")
    for name in NAMES:
        machines.wait_said(name, " runs: ")

    def addresses() -> set[str]:
        listed = machines.ask("m2", *machines.command("m2"), "get", "nodes", "-o", "wide").stdout
        return set(re.findall(r"192\.0\.2\.\d+", listed))

    wait_until(lambda: len(addresses()) == 4 and ready_nodes(machines, "m3") == set(NAMES), PATIENCE_S)
    assert "198.19." not in machines.qd("m1", "member", "list")


def test_a_kubeconfig_survives_a_machine_which_is_then_removed_and_replaced(machines: Machines) -> None:
    start(machines, "m2", "m3")
    as_replica = machines.replica_command("m1")
    taken = machines.ask("m1", *machines.command("m1"), "address", "api", machines.hosts.address("m4"))
    assert "is in use" in taken.stderr
    machines.qd("m1", "address", "api", machines.hosts.address("m1") + "00")
    machines.qd("m1", "certs", "issue", "user", "alice", "--role", "cluster-admin", "--kubeconfig", "alice.yaml")
    kubectl = (
        "kubectl",
        "--kubeconfig",
        "alice.yaml",
        "--cache-dir",
        "cache",
        "--request-timeout",
        "3s",
        "get",
        "nodes",
    )
    assert "m3" in machines.ask("m4", *kubectl).stdout

    (lost,) = machines.hosts.holders(machines.hosts.address("m1") + "00")
    other = "m2" if lost == "m1" else "m1"
    machines.ask(lost, "ip", "link", "set", "eth0", "down")
    machines.die(lost)
    wait_until(lambda: "m3" in machines.ask("m4", *kubectl).stdout, PATIENCE_S)

    machines.qd(other, "member", "remove", lost)
    machines.qd(other, "delete", "node", lost)
    assert lost not in machines.qd(other, "status").split()
    machines.ask(lost, "ip", "link", "set", "eth0", "up")
    for _ in range(2):
        machines.type(lost, "server")
        code, said = machines.wait_ended(lost)
        assert (code, "was removed from the cluster" in said) == (4, True), said
    assert list((machines.folder / lost).rglob("*.key")) == []
    assert lost not in machines.qd(other, "get", "nodes").split()

    through = [as_replica[0], machines.hosts.address(other), *as_replica[2:]]
    machines.type_line("m4", " ".join(["qd", *through, "--name", lost]))
    machines.wait_joined("m4")


def test_uninstall_leaves_each_machine_as_it_was(machines: Machines) -> None:
    def state(name: str) -> list[str]:
        network = machines.ask(name, "sh", "-c", _NETWORK).stdout.splitlines()
        return [*network, *machines.pids(name), *mounts(name), *(str(group) for group in groups if group.exists())]

    def mounts(name: str) -> list[str]:
        return [line for line in Path("/proc/mounts").read_text().splitlines() if str(machines.folder / name) in line]

    def uninstall(name: str, answer: str) -> str:
        line = f'echo {answer} | "$0" uninstall --data-dir {name} 2>&1'
        return machines.ask(name, "sh", "-c", line, str(QD)).stdout

    machines.shares_mounts = True
    groups: list[Path] = []
    before = {name: state(name) for name in NAMES}
    start(machines, "m2", nodes=("m3",), more=("--leave-pods",))
    machines.qd("m1", "address", "api", machines.hosts.address("m1") + "00")
    for name in ("m1", "m2", "m3"):
        run_client_pod(machines, name)
        assert mounts(name)
    records = (json.loads(path.read_text()) for path in machines.folder.glob("m?/node/pods/*/.agent/containers/*.json"))
    groups += [Path(record["memory_group"]) for record in records if record.get("memory_group")]
    (machines.folder / "m2" / "log" / "mine.txt").write_text("of another program")

    assert "Aborted" in uninstall("m2", "n")
    assert state("m2") != before["m2"]
    assert "has left the cluster" in uninstall("m2", "y")
    assert ready_nodes(machines, "m1") == {"m1", "m3"}
    wait_until(lambda: any(machines.folder.glob("m3/backups/*/snapshots/*.age.json")), PATIENCE_S)

    machines.die("m3")  # as after a power failure, except that the kernel keeps its settings
    assert "qd delete node m3" in uninstall("m3", "y")
    machines.kill_command("m1")
    assert "ALL OBJECTS OF THE CLUSTER" in uninstall("m1", "y")
    assert {name: state(name) for name in NAMES} == before
    left = [str(path.relative_to(machines.folder)) for path in machines.folder.glob("m?/**/*")]
    assert left == ["m2/log", "m2/log/mine.txt"]
    assert not (machines.folder / "m1").exists()


@pytest.mark.needs("etcd", "etcd-server")
def test_machines_join_leave_and_keep_their_address_on_either_store(machines: Machines) -> None:
    machines.store, address = "etcd", machines.hosts.free_address()
    start(machines, "m2", "m3")
    as_replica = machines.replica_command("m1")
    machines.qd("m2", "address", "add", address)
    machines.qd("m1", "member", "remove", "m3")
    assert "removed from the cluster" in machines.wait_ended("m3")[1]
    assert not (machines.folder / "m3" / "replica" / "store.json").exists()
    machines.qd("m2", "store", "move", "embedded")
    machines.store = "embedded"
    machines.type("m4", *as_replica)  # the token has moved, too
    machines.wait_joined("m4")
    machines.qd("m4", "store", "move", machines.start_etcd())
    machines.pull_plug("m1", "m2", "m4")
    machines.plug_in("m4")
    machines.wait_said("m4", "runs: ")
    assert "qd join" in machines.qd("m4", "token", "create")  # one replica is enough for writes
    assert address in machines.qd("m4", "address", "list")
    wait_until(lambda: machines.hosts.holders(address) == ["m4"], PATIENCE_S)
