"""The findings for a failure and for a drain."""

from __future__ import annotations

import time

import pytest

from controlplane.base.errors import ConfigError
from controlplane.controllers.backups.failover import ARMED
from controlplane.diagnosis.replicas import ReplicaAnswer
from controlplane.kube.backups import FAILOVER, BackupPlan, VolumeBackup
from controlplane.kube.pod_mobility import ONE_COPY
from controlplane.pb.k8s.admissionregistration_v1_pb2 import ValidatingWebhookConfiguration
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet, StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.qd.forecast.majority import VotingReplicas
from controlplane.qd.forecast.predict import predict
from controlplane.scheduler.simulation import Simulation
from tests.unit.qd.forecast.support import NOW_MS, Sketch

BRIEF = "Service shop/web has no endpoint until a replacement is Ready"
LASTING = "Service shop/web has no endpoint until the machine returns"


def test_spread_pods_and_daemons_have_no_findings() -> None:
    s = Sketch()
    s.app("web", [0, 1])
    s.app("logs", [0, 1, 2], "DaemonSet")
    assert s.failure() == s.drain() == []


@pytest.mark.parametrize(
    ("kind", "failure", "drain"),
    [
        ("ReplicaSet", BRIEF, [BRIEF]),
        ("Job", "Service shop/web has no endpoint for 350 s, and then until a replacement is Ready", [BRIEF]),
        ("StatefulSet", LASTING, [BRIEF]),
        ("DaemonSet", LASTING, []),
        ("", *[text := "Service shop/web has no endpoint until its pod is created again", [text]]),
    ],
)
def test_the_controller_decides_how_long_a_service_has_no_endpoint(kind: str, failure: str, drain: list[str]) -> None:
    s = Sketch()
    s.app("web", [0], kind)
    assert (s.failure()[0], s.drain()[:1]) == (failure, drain)


def test_a_pod_that_is_not_ready_is_no_endpoint() -> None:
    s = Sketch()
    s.app("web", [0, 1])
    s.lists[Pod][1].status.conditions[0].status = "False"
    assert (s.failure(), s.failure("n1")) == ([BRIEF], [])


def test_a_local_traffic_policy_needs_an_endpoint_on_the_same_node() -> None:
    s = Sketch()
    service = s.app("web", [0, 1, 2])
    service.spec.internalTrafficPolicy = "Local"
    assert s.failure() == []
    assert s.drain() == ["Service shop/web has no endpoint for clients on n0 (internalTrafficPolicy: Local)"]
    service.spec.externalTrafficPolicy = "Local"
    assert "only on n1, n2, no longer on n0" in s.failure()[0]


@pytest.mark.parametrize(("resource", "first"), [("pods", LASTING), ("secrets", BRIEF)])
def test_a_webhook_can_block_its_own_replacement(resource: str, first: str) -> None:
    s = Sketch()
    s.app("web", [0])
    rule = {"operations": ["CREATE"], "rule": {"apiGroups": [""], "resources": [resource]}}
    hook = {"name": "check", "rules": [rule], "clientConfig": {"service": {"namespace": "shop", "name": "web"}}}
    stored = s.add(ValidatingWebhookConfiguration(Webhooks=[hook]))
    assert (s.failure()[0], s.place().failure[1].kind) == (first, "webhook")
    stored.Webhooks[0].failurePolicy = "Ignore"
    assert s.failure() == [BRIEF]


def test_displaced_pods_share_the_room_by_priority() -> None:
    s = Sketch(2)
    s.app("batch", [0], cpu="2")
    s.app("web", [0, 1], cpu="2", spec="priority: 5")
    assert s.drain()[1:] == [
        "no node fits pod shop/batch-0: 0/2 nodes are available: 1 Insufficient cpu, 1 node(s) were unschedulable."
    ]


def test_a_preempted_pod_is_displaced_too() -> None:
    s = Sketch(2)
    s.app("batch", [1], cpu="3")
    s.app("web", [0], cpu="2", spec="priority: 5")
    assert [(one.kind, *one.objects) for one in s.place().failure] == [
        ("no-endpoint", "shop/batch"), ("no-endpoint", "shop/web"), ("no-room", "shop/batch-0"),
        ("preempted", "shop/batch-0"), ("late", "shop/web-0"),
    ]  # fmt: skip
    assert s.failure()[-1] == "the cluster replaces pod shop/web-0 only after 350 s"
    s.lists[Pod][1].spec.preemptionPolicy = "Never"
    assert s.failure()[0] == LASTING


@pytest.mark.parametrize("nodes", [4, 25])
def test_a_preemption_takes_the_pod_of_lowest_priority(nodes: int) -> None:
    s = Sketch(nodes)
    s.app("web", [0], cpu="2", spec="priority: 5")
    s.app("middle", [*range(1, nodes), *range(1, nodes - 1)], cpu="2", spec="priority: 3")
    s.app("batch", [nodes - 1], cpu="2")
    assert s.failure()[-2] == "the scheduler preempts pod shop/batch-0 for pod shop/web-0"


def test_a_volume_is_stranded_unless_it_fails_over() -> None:
    s = Sketch()
    claim, volume = s.database(0)
    assert s.failure()[1] == "volume shop/db is stranded: no backup; fail-over is off"
    assert [one.kind for one in s.place().drain] == ["no-endpoint", "volume", "no-room"]
    assert s.drain(moves_volumes=True) == ["Service shop/db has no endpoint until a replacement is Ready"]
    claim.metadata.annotations[FAILOVER], volume.metadata.annotations[ARMED] = "true", "1"
    s.objects.backup_plan = BackupPlan()
    s.objects.backups = [VolumeBackup("db", "shop/db", handle="db", time_ms=NOW_MS - 600_000)]
    assert s.failure()[:2] == [
        "Service shop/db has no endpoint for 60 s, and then until a replacement is Ready",
        "volume shop/db fails over after 60 s: newest backup 10 min old, and later writes are lost",
    ]
    assert s.failure("n0", VotingReplicas(["n0"]))[2].endswith("fail-over is on, but needs the control plane")
    s.objects.backup_plan = BackupPlan(every_s=60)
    assert s.failure()[1].endswith("fail-over is on, but the backup is overdue")


@pytest.mark.parametrize(
    ("least", "spec", "kinds"),
    [
        (0, "", ["no-endpoint"]),
        (1, "", ["budget-slows"]),
        (2, "", ["budget-blocks"]),
        (1, "nodeSelector: {host: n0}", ["budget-blocks", "no-room"]),
    ],
)
def test_a_budget_blocks_if_no_replacement_can_satisfy_it(least: int, spec: str, kinds: list[str]) -> None:
    s = Sketch()
    s.app("web", [0, 0], spec=spec)
    s.budget("web", least)
    assert [one.kind for one in s.place().drain] == kinds


def test_a_pod_with_two_budgets_cannot_be_evicted() -> None:
    s = Sketch()
    s.app("web", [0, 1])
    s.budget("web", 0)
    s.budget("web", 0, "all")
    assert [(one.kind, *one.objects) for one in s.place().drain] == [("several-budgets", "shop/web-0")]


def test_a_template_with_a_node_name_never_leaves_the_node() -> None:
    s = Sketch()
    s.app("web", [0])
    s.add(ReplicaSet(metadata={"uid": "web"}, spec={"template": {"spec": {"nodeName": "n0"}}}))
    assert (s.failure()[0], [one.kind for one in s.place().drain]) == (LASTING, ["returns"])


def test_an_ordered_stateful_set_waits_for_its_lower_pods() -> None:
    s = Sketch()
    s.app("db", [1, 0], "StatefulSet")
    s.add(StatefulSet(metadata={"uid": "db"}))
    assert s.drain() == []
    s.lists[Pod][0].status.conditions[0].status = "False"
    assert s.drain()[1] == "nothing replaces pod shop/db-1: the StatefulSet waits for db-0"


def test_a_pod_of_a_recreate_deployment_is_replaced_late() -> None:
    s = Sketch()
    s.app("web", [0, 1])
    assert s.failure() == []
    s.lists[Pod][0].metadata.annotations[ONE_COPY] = "Recreate"
    assert [one.kind for one in s.place().failure] == ["late"]


def test_no_pod_is_replaced_if_most_nodes_are_silent() -> None:
    s = Sketch()
    s.app("web", [0])
    s.lists[Node][1].status.conditions[0].status = "Unknown"
    assert [one.kind for one in s.place().failure] == ["no-evictions", "no-endpoint"]
    s.lists[Node][1].spec.taints.add(key="node.kubernetes.io/unreachable", effect="NoExecute")
    assert s.failure() == [BRIEF]


def test_the_majority_counts_voters_and_replicas_that_are_already_down() -> None:
    s = Sketch()
    s.app("web", [0])
    members = [{"name": "n0"}, {"name": "n1"}, {"name": "witness"}, {"name": "n2", "learner": True}]

    def answering(*names: str) -> VotingReplicas:
        return VotingReplicas.of([ReplicaAnswer(name, StatusResponse(name=name, members=members)) for name in names])

    assert s.failure("n0", answering("n0", "n1", "witness")) == [BRIEF]
    degraded = answering("n0", "witness", "n2")
    lost = "the majority is lost, with 1 of 3 voters left (n1 already down): the API stops, and no pod is rescheduled"
    assert [s.failure(name, degraded) for name in ("n0", "n1", "n2", "witness")] == [[lost, LASTING], [], [], [lost]]
    assert s.place("n0", degraded).drain[0].message.startswith("do not stop n0 after the drain")


def test_a_zone_takes_its_replicas_with_it() -> None:
    s = Sketch(6)
    s.app("web", [0, 3])
    assert (s.failure("n0"), s.failure("zone/z0")) == ([], [BRIEF])
    local = VotingReplicas(["r1", "r2", "r3"], zones={"r1": "z0", "r2": "z0"})
    assert s.failure("z0", local)[1] == LASTING
    assert predict(s.objects, local, NOW_MS).notes[0].startswith("the zone of r3 is unknown")
    with pytest.raises(ConfigError, match="z9 is no node"):
        s.place("z9")


def test_with_etcd_one_replica_is_enough_and_the_rest_is_unknown() -> None:
    s, external = Sketch(), VotingReplicas(["n0", "n1"], store=[True, True, False])
    assert s.failure("n0", external) == []
    assert predict(s.objects, external, NOW_MS).notes[0].endswith("2 of 3 members are reachable, and 0 more may fail")
    assert s.failure("n0", VotingReplicas(["n0"], store=[True]))[0].startswith("no control-plane replica is left")


def test_a_trial_of_the_simulation_with_a_new_node_leaves_nothing_behind() -> None:
    s = Sketch(2)
    s.app("web", [0, 0], cpu="3")
    (old, new), (running, pending) = s.lists[Node], s.lists[Pod]
    pending.spec.ClearField("nodeName")
    simulation = Simulation([old], [running])
    for _ in range(2):
        assert simulation.place([pending]).failures == {"web-1": "0/1 nodes are available: 1 Insufficient cpu."}
        with simulation.trial():
            simulation.remove_node("n0")
            simulation.remove_pod("web-0")
            simulation.set_node(new)
            assert simulation.place([pending]).nodes == {"web-1": "n1"}


def use_kubelets(s: Sketch) -> None:
    for node in s.lists[Node]:
        node.status.conditions[0].reason = "KubeletReady"


def test_the_pods_of_a_kubelet_wait_for_its_lease_and_their_toleration() -> None:
    s = Sketch()
    use_kubelets(s)
    s.app("web", [0])
    assert s.failure() == [
        "Service shop/web has no endpoint for 350 s, and then until a replacement is Ready",
        "the cluster replaces pod shop/web-0 only after 350 s",
    ]


@pytest.mark.parametrize(("nodes", "down", "first"), [(5, 2, "no-evictions"), (6, 2, "no-endpoint")])
def test_kubelets_that_were_given_up_count_towards_an_outage(nodes: int, down: int, first: str) -> None:
    """The forecast promised replacements by the rule for agents, which ignores such nodes."""
    s = Sketch(nodes)
    use_kubelets(s)
    s.app("web", [0])
    for node in s.lists[Node][-down:]:
        node.status.conditions[0].status = "Unknown"
        node.spec.taints.add(key="node.kubernetes.io/unreachable", effect="NoExecute")
    assert s.place().failure[0].kind == first


@pytest.mark.parametrize("source", ["pod", "second volume", "claim"])
def test_files_in_a_host_path_stay_behind(source: str) -> None:
    """Only the first volume of a pod was examined, and never the PersistentVolume of a claim."""
    s = Sketch()
    _, volume = s.database(0)
    volume.spec.ClearField("nodeAffinity")
    volume.spec.persistentVolumeSource.Clear()
    volume.spec.persistentVolumeSource.nfs.server = "files"
    spec = s.lists[Pod][0].spec
    if source == "pod":
        spec.ClearField("volumes")
    if source == "claim":
        volume.spec.persistentVolumeSource.Clear()
        volume.spec.persistentVolumeSource.hostPath.path = "/srv"
    else:
        spec.volumes.add(name="h").volumeSource.hostPath.path = "/srv"
    mount = spec.containers[0].volumeMounts.add(name=spec.volumes[-1].name)
    assert s.drain()[1:] == ["the files of pod shop/db-0 in the hostPath /srv stay behind"]
    mount.readOnly = True
    assert s.drain()[1:] == []


@pytest.mark.parametrize(
    ("kind", "is_terminating", "waits"),
    [("StatefulSet", False, True), ("StatefulSet", True, True), ("DaemonSet", False, False)],
)
def test_the_drain_of_a_dead_node_waits_for_its_pods(kind: str, is_terminating: bool, waits: bool) -> None:
    """A terminating pod, which is usual on a dead node, gave "no findings". A DaemonSet's pod gave a false alarm."""
    s = Sketch()
    s.app("db", [0], kind)
    s.lists[Node][0].status.conditions[0].status = "Unknown"
    if is_terminating:
        s.lists[Pod][0].metadata.deletionTimestamp.seconds = 1
    assert [one.kind for one in s.place().drain] == ["node-down"] * waits


@pytest.mark.parametrize("service", ["broken", "deleted"])
def test_a_webhook_that_has_no_endpoint_already_blocks_replacements(service: str) -> None:
    """The forecast promised a replacement, because the fault itself did not touch the webhook's Service."""
    s = Sketch()
    s.app("web", [0, 1])
    s.app("broken", [])
    rule = {"operations": ["CREATE"], "rule": {"apiGroups": [""], "resources": ["pods"]}}
    hook = {"name": "check", "rules": [rule], "clientConfig": {"service": {"namespace": "shop", "name": service}}}
    s.add(ValidatingWebhookConfiguration(Webhooks=[hook]))
    refusal = "nothing replaces pod shop/web-0: the webhook check has no endpoint, and so refuses new pods"
    assert s.failure() == s.drain() == [refusal]


def test_notes_name_what_is_broken_already() -> None:
    """A cluster with a dead node and an unreachable Service got nothing but "No findings"."""
    s = Sketch(5)
    s.app("web", [0])
    s.app("scaled-to-zero", [])
    s.lists[Node][0].status.conditions[0].status = "Unknown"
    s.lists[Node][4].metadata.ClearField("labels")
    assert predict(s.objects, VotingReplicas(), NOW_MS).notes == (
        "these nodes are already not ready: n0",
        "these Services already have no endpoint: shop/web",
        "the zone of n4 is unknown, so the failure of a zone may cost more than shown",
    )


@pytest.mark.long
@pytest.mark.parametrize("cpu", ["50m", "133m"], ids=["with room", "full"])
def test_a_forecast_for_100_nodes_takes_seconds(cpu: str) -> None:
    """The 3,100 pods have five priorities, and some have an anti-affinity, a budget or a volume."""
    s = Sketch(100)
    for number in range(600):
        name, spec = f"app-{number}", f"priority: {number % 5}"
        if number % 4 == 0:
            term = f"{{topologyKey: host, labelSelector: {{matchLabels: {{app: {name}}}}}}}"
            spec += f", affinity: {{podAntiAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: [{term}]}}}}"
        s.app(name, [(number + 7 * pod) % 100 for pod in range(5)], cpu=cpu, spec=spec)
        if number % 3 == 0:
            s.budget(name, 4)
    for number in range(100):
        s.database(number, f"db-{number}")
    began_s = time.process_time()
    predict(s.objects, VotingReplicas(), NOW_MS)
    assert time.process_time() - began_s < 30


def test_a_zone_with_all_nodes_is_played_only_if_it_is_named() -> None:
    s = Sketch(2)
    s.app("web", [0, 1])
    s.lists[Node][1].metadata.labels["topology.kubernetes.io/zone"] = "z0"
    found = predict(s.objects, VotingReplicas(), NOW_MS)
    assert [one.name for one in found.places] == ["n0", "n1"]
    assert found.notes == ("all nodes are in the zone z0, so its failure stops all pods",)
    assert LASTING in s.failure("z0")


def test_only_host_paths_that_can_hold_data_stay_behind() -> None:
    def stays(path: str, kind: str = "", sub_path: str = "") -> bool:
        s = Sketch()
        s.app("web", [0])
        spec = s.lists[Pod][0].spec
        spec.volumes.add(name="h", volumeSource={"hostPath": {"path": path, "type": kind}})
        spec.containers[0].volumeMounts.add(name="h", subPath=sub_path)
        return any("stay behind" in text for text in s.drain())

    system = ["/", "/dev/", "//proc", "/sys/fs", "/var/run/a.sock", "/lib/modules", "/var/lib/k0s/kubelet/plugins/a"]
    data = ["/devel", "/dev/sdb", "/run/media/usb", "/var/lib/longhorn", "/var/lib/docker/volumes/a", "/etc/app"]
    assert list(filter(stays, system + data)) == data
    assert (stays("/srv/a", "Socket"), stays("/dev/vg/a", "BlockDevice"), stays("/", "", "srv")) == (False, True, True)
