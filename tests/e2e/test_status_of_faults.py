"""`qd status --check` names every fault that a chaos run leaves behind, and passes again once the fault is healed."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from chaos.faults import REGISTRY
from chaos.faults.machines import OnMachines
from tests.e2e.support import PATIENCE_S, REPOSITORY, Qd, wait_until
from tests.unit.diagnosis.symptoms import CAUSE_OF

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(600)]

PORT_BASE, ETCD_PORT_BASE = "15250", "16250"
#: Arguments other than the defaults.
ARGUMENTS: dict[str, dict[str, Any]] = {
    "partition": {"target": "follower", "others": "replicas"},
    "latency": {"target": "follower", "others": "replicas", "jitter_ms": 0},
    "monotonic-jump": {"target": "follower", "jump_s": 30},
    "memory-pressure": {"mib": 64},
    "scale": {"replicas": 2},
    "crowd": {"clients": 5},
    "flood": {"clients": 5},
    "dns-flood": {"clients": 5},
    **{f"service-{effect}": {"service": "web"} for effect in ("delay", "silence", "refusal")},
}
#: The faults that a fault needs first.
AFTER = {
    "flood": ["tenant"], "crowd": ["tenant"], "disconnect": ["tenant", "crowd"],
    "kubelet-kill": ["kubelet-add"], "kubelet-cut-off": ["kubelet-add"],
}  # fmt: skip
#: These faults need another kind of cluster.
IMPOSSIBLE = {
    "autoscaled-app",
    "restore-namespace",
    "dependency-loss",
    *(n for n, f in REGISTRY.items() if isinstance(f, OnMachines)),
}
ON_ETCD = [name for name in REGISTRY if name.startswith("store-")]
#: Runs actions, and ends without undoing them.
INJECT = """
import json, sys
from chaos.ctk import actions
for name, arguments in json.loads(sys.argv[1]):
    getattr(actions, name)(**arguments)
"""
#: A busy machine has these causes without any fault.
UNRELATED = {"replica_slow", "link_slow"}


@contextmanager
def running(folder: Path, *options: str) -> Iterator[Qd]:
    made = Qd(folder)
    try:
        web = str(REPOSITORY / "examples" / "web.yaml")
        made.ok("local", "up", *options, "--apply", web, "--timeout", "150")
        yield made
    finally:
        made.run("chaos", "heal")
        made.run("local", "down", "--destroy", "--yes")


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    with running(tmp_path_factory.mktemp("status"), "--hosts", "netns", "--port-base", PORT_BASE) as made:
        yield made


def causes(qd: Qd) -> set[str]:
    done = qd.run("status", "--check", "-o", "json")
    findings = json.loads(done.stdout)["findings"]
    assert done.returncode == bool(findings)
    assert all(one["remedy"] for one in findings)
    return {one["cause"] for one in findings}


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(name, marks=[pytest.mark.needs("kubeadm", "kubernetes-node")] * name.startswith("kubelet-"))
        for name in REGISTRY
        if name not in {*IMPOSSIBLE, *ON_ETCD}
    ],
)
def test_a_fault_that_is_left_behind_is_a_problem(qd: Qd, fault: str) -> None:
    leave_behind_and_heal(qd, fault)


@pytest.mark.needs("etcd", "etcd-server")
def test_a_fault_that_is_left_behind_on_etcd_is_a_problem(tmp_path: Path) -> None:
    assert ON_ETCD
    with running(tmp_path, "--store", "etcd", "--port-base", ETCD_PORT_BASE) as qd:
        for fault in ON_ETCD:
            leave_behind_and_heal(qd, fault)


def leave_behind_and_heal(qd: Qd, fault: str) -> None:
    steps = [("snapshot_save", {})] * (fault in ("lose-control-plane", "restore-live"))
    steps += [(name.replace("-", "_"), ARGUMENTS.get(name, {})) for name in (*AFTER.get(fault, ()), fault)]
    try:
        environment = {**qd.environment, "QD_CHAOS_ALLOW_QUORUM_LOSS": "1"}
        subprocess.run([sys.executable, "-c", INJECT, json.dumps(steps)], env=environment, check=True)
        wait_until(lambda: {"chaos_fault", CAUSE_OF.get(fault, "chaos_fault")} <= causes(qd), PATIENCE_S)
    finally:
        qd.ok("chaos", "heal")
    wait_until(lambda: causes(qd) <= UNRELATED, 2 * PATIENCE_S)
