"""The forecast for Kubernetes' own control plane, and the simulation of large clusters."""

from __future__ import annotations

import random

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.k8s.storage_v1_pb2 import CSIDriver, CSINode
from controlplane.scheduler.large_simulation import LargeSimulation
from controlplane.scheduler.simulation import Simulation, replacement_of
from tests.unit.qd.forecast.support import Sketch

ZONE = "topology.kubernetes.io/zone"
PATIENT = "tolerations: [{operator: Exists, effect: NoExecute, tolerationSeconds: 300}]"


def stock(nodes=3, flags="", version="v1.34.0"):
    s = Sketch(nodes)
    s.objects.version = version
    for node in s.lists[Node]:
        node.status.conditions[0].reason = "KubeletReady"
    if flags:
        static(s, "kube-controller-manager", [1]).spec.containers[0].command.extend(flags.split())
    return s


def static(s, component, on):
    s.app(component, on, "DaemonSet")
    for pod in s.lists[Pod][-len(on) :]:
        pod.metadata.namespace, pod.metadata.labels["component"] = "kube-system", component
    return pod


@pytest.mark.parametrize(
    ("version", "flags", "place", "said"),
    [
        ("v1.31.9-eks-1", "", "n0", "after 340 s"),
        ("v1.32.0", "", "n0", "after 350 s"),
        ("", "--node-monitor-grace-period 1m10s", "n0", "after 370 s"),
        ("", "--secondary-node-eviction-rate=1", "z0", "after 360 s"),
        ("", "--node-eviction-rate=0.5", "z0", "after 352 s"),
        ("", "--controllers=*,-taint-eviction-controller", "n0", "evicts no pod"),
    ],
)
def test_timers_come_from_the_flags_or_the_version(version, flags, place, said):
    s = stock(4, flags, version)
    s.app("web", [0, 2], spec=PATIENT)
    assert said in s.failure(place)[0]


def test_evictions_stop_in_a_zone_that_is_mostly_but_not_wholly_down():
    s = stock(12)
    s.app("web", [0, 1])
    for number in (3, 6):
        s.lists[Node][number].status.conditions[0].status = "Unknown"
    assert [s.place(name).failure[0].kind for name in ("n0", "z0", "n1")] == ["no-evictions", "late", "late"]


def test_static_pods_show_which_nodes_the_control_plane_needs():
    s = stock(4)
    static(s, "etcd", [0, 1, 3])
    static(s, "kube-apiserver", [2])
    assert s.failure("n0") == []
    assert "1 of 3 voters" in s.failure("z0")[0]
    assert "no kube-apiserver is left" in s.failure("n2")[0]


@pytest.mark.parametrize(
    ("kind", "grace_s", "attaches", "flags", "said"),
    [
        ("StatefulSet", 30, False, "", "a StatefulSet waits"),
        ("StatefulSet", 0, True, "", "only after 410 s"),
        ("StatefulSet", 0, True, "--disable-force-detach-on-timeout", "stays attached"),
        ("ReplicaSet", 30, True, "", "stays attached"),
        ("ReplicaSet", 30, False, "", "only after 50 s"),
    ],
)
def test_a_csi_volume_moves_within_its_topology_once_it_is_detached(kind, grace_s, attaches, flags, said):
    s = stock(4, flags)
    _, volume = s.database(0)
    volume.spec.accessModes.append("ReadWriteOnce")
    volume.spec.persistentVolumeSource.csi.driver = "disk"
    volume.spec.nodeAffinity.required.nodeSelectorTerms[0].matchExpressions[0].values.append("n3")
    s.add(CSIDriver(metadata={"name": "disk"}, spec={"attachRequired": attaches}))
    pod = s.lists[Pod][-1]
    pod.metadata.ownerReferences[0].kind, pod.spec.terminationGracePeriodSeconds = kind, grace_s
    pod.status.containerStatuses.add(state={"running": {}})
    assert said in s.failure()[1]
    assert "stranded" in s.failure("z0")[1]
    assert s.drain() == ["Service shop/db has no endpoint until a replacement is Ready"]
    s.database(3, "other")[1].spec.persistentVolumeSource.csi.driver = "disk"
    s.add(CSINode(metadata={"name": "n3"}, spec={"drivers": [{"name": "disk", "allocatable": {"count": 1}}]}))
    assert "1 Insufficient attachments of disk" in s.drain()[1]


def apart(app, key):
    term = f"{{topologyKey: {key}, labelSelector: {{matchLabels: {{app: {app}}}}}}}"
    return f"affinity: {{podAntiAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: [{term}]}}}}"


def test_a_terminating_pod_keeps_its_replacement_out_of_its_zone():
    s = stock(4)
    s.app("web", [0, 1, 2], spec=apart("web", ZONE))
    assert ([one.kind for one in s.place().failure], s.drain()) == (["no-room"], [])


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 40))])
def test_the_large_simulation_places_the_pods_that_the_exact_one_places(seed):
    rand, s = random.Random(seed), Sketch(6)
    for number in range(14):
        key, own = rand.choice(["host", ZONE]), f"a{number}"
        spread = f"topologyKey: {key}, nodeTaintsPolicy: Honor, labelSelector: {{matchLabels: {{app: {own}}}}}"
        port = "containers: [{ports: [{hostPort: 80}]}]"
        rule = rand.choice(["", port, apart(own, key), apart("a0", key), f"topologySpreadConstraints: [{{{spread}}}]"])
        cpu = f"{rand.randint(1, 14)}00m"
        s.app(own, rand.sample(range(6), rand.randint(1, 3)), cpu=cpu, spec=f"priority: {rand.randrange(4)}, {rule}")
    large, exact = (
        kind(s.lists[Node], s.lists[Pod], budgets=[s.budget("a1", 9)]) for kind in (LargeSimulation, Simulation)
    )
    for node in s.lists[Node] * 2:
        with large.trial(), exact.trial():
            for pod in (one for one in s.lists[Pod] if one.spec.nodeName == node.metadata.name):
                new, uid, lingers = replacement_of(pod), pod.metadata.uid, rand.randrange(2)
                for one in (large, exact):
                    one.set_node(Node(metadata=node.metadata, status=node.status, spec={"unschedulable": True}))
                    (one.terminate_pod if lingers else one.remove_pod)(uid)
                with exact.trial():
                    wanted = exact.place([new])
                found = large.place([new])
                assert (found.failures, found.victims.keys()) == (wanted.failures, wanted.victims.keys())
                for victim in found.victims.get(uid, ()):
                    assert victim.spec.priority < pod.spec.priority
                    exact.remove_pod(victim.metadata.uid)
                chosen = replacement_of(pod)
                chosen.spec.nodeName = found.nodes.get(uid, "")
                assert exact.place([chosen], preempts=False).nodes == found.nodes
