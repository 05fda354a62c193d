"""Simulated nodes run the pods that a kubelet would run, also those that our agents cannot."""

from __future__ import annotations

import pytest

from controlplane.testing.cluster import cluster
from tests.unit.testing.clusters_support import PODS, ask
from tests.waiting import wait_until


@pytest.mark.slow
def test_pods_with_volumes_of_a_kubelet_run_and_a_named_node_checks_its_labels():
    with cluster(nodes=1) as made:
        (node,) = (one["metadata"]["name"] for one in ask(made, "/api/v1/nodes")["items"])
        specs = {
            "nfs": {"volumes": [{"name": "v", "nfs": {"server": "files.invalid", "path": "/"}}]},
            "csi": {"volumes": [{"name": "v", "csi": {"driver": "d.example.com"}}]},
            "linux": {"nodeName": node, "nodeSelector": {"kubernetes.io/os": "linux"}},
            "zoned": {"nodeName": node, "nodeSelector": {"zone": "b"}},
        }
        for name, spec in specs.items():
            spec = {**spec, "containers": [{"name": "c", "image": "nginx"}]}
            ask(made, PODS, {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})

        def phases():
            return {pod["metadata"]["name"]: pod["status"]["phase"] for pod in ask(made, PODS)["items"]}

        wait_until(lambda: "Pending" not in phases().values())
        assert phases() == {"nfs": "Running", "csi": "Running", "linux": "Running", "zoned": "Failed"}
