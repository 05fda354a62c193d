"""KWOK simulates nodes in a local cluster. The test needs KWOK's ``stage-fast.yaml`` in the folder of the program."""

from __future__ import annotations

import json
import os
import shutil
import time
from pathlib import Path

import pytest

from tests.e2e.stock_parts import apply, eventually, items, local_cluster, program, workload

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("kwok", "a release of github.com/kubernetes-sigs/kwok"),
]

NODES = int(os.environ.get("KWOK_NODES", "1000"))
REPLICAS = int(os.environ.get("KWOK_REPLICAS", "3"))
SIMULATED = "kwok.x-k8s.io/node"
#: Longer than a node may go without renewing its Lease.
OBSERVED_S = 90


def fake_node(number: int) -> dict[str, object]:
    meta = {"name": f"kwok-{number}", "labels": {"type": "kwok"}, "annotations": {SIMULATED: "fake"}}
    spec = {"taints": [{"key": SIMULATED, "value": "fake", "effect": "NoSchedule"}]}
    return {"apiVersion": "v1", "kind": "Node", "metadata": meta, "spec": spec}


def test_simulated_nodes_stay_ready_and_run_pods(tmp_path: Path) -> None:
    stages = Path(shutil.which("kwok") or "").with_name("stage-fast.yaml")
    with local_cluster(tmp_path, nodes=1, replicas=REPLICAS) as (qd, kubectl, _):

        def ready() -> int:
            return [row.split()[1] for row in kubectl("get", "nodes", "-l", "type=kwok").splitlines()].count("Ready")

        flags = (f"--kubeconfig={qd.root}/kubeconfig", f"--manage-nodes-with-annotation-selector={SIMULATED}=fake")
        with program(tmp_path / "kwok.log", "kwok", *flags, "--node-lease-duration-seconds=40", f"--config={stages}"):
            for first in range(0, NODES, 100):
                nodes = [fake_node(number) for number in range(first, min(first + 100, NODES))]
                (tmp_path / "nodes.json").write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": nodes}))
                kubectl("create", "--validate=false", "-f", str(tmp_path / "nodes.json"))
            eventually(lambda: ready() == NODES)
            pod = {"nodeSelector": {"type": "kwok"}, "tolerations": [{"key": SIMULATED, "operator": "Exists"}]}
            pod["containers"] = [{"name": "main", "image": "fake"}]
            apply(kubectl, workload("Deployment", "fake", replicas=20, pod=pod))
            eventually(lambda: items(kubectl, "deployments")[0]["status"].get("readyReplicas") == 20)
            time.sleep(OBSERVED_S)
            assert ready() == NODES
            events = items(kubectl, "events", "--field-selector=reason=NodeNotReady")
            assert [e["message"] for e in events if e["involvedObject"]["name"].startswith("kwok-")] == []
