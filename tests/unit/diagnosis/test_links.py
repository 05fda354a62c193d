"""The diagnosis blames the node that the others cannot reach."""

from __future__ import annotations

from controlplane.diagnosis.replicas import ReplicaAnswer, of_replicas
from controlplane.diagnosis.workload import of_nodes
from controlplane.kube.network_condition import set_network_condition
from controlplane.pb.k8s.core_v1_pb2 import Node


def blamed(**missed):
    nodes = [
        Node(metadata={"name": name}, status={"conditions": [{"type": "Ready", "status": "True"}]}) for name in missed
    ]
    for node in nodes:
        set_network_condition(node.status, f"the pods of {missed[node.metadata.name]} are unreachable: why", 0)
    return [finding.about for finding in of_nodes(nodes)]


def test_the_witnesses_of_a_bad_machine_are_not_blamed():
    assert set(blamed(m1="m2", m2="m1, m3", m3="m2")) == {"Node m2"}


def test_both_ends_of_a_bad_link_are_named():
    assert blamed(m1="m2", m2="m1") == ["Node m1", "Node m2"]


def test_a_handshake_that_times_out_does_not_blame_a_certificate():
    (finding,) = of_replicas(
        [ReplicaAnswer("m2", None, error="Handshake read failed (Connection timed out)")], "m1", {}
    )
    assert finding.status == "does not answer"
