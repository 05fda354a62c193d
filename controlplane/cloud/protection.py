"""The rules that keep a node, whatever its load: its data, its role, and pods that must not be evicted. All functions
are pure, and return the reason or an empty string.

The rules for pods are those of cluster-autoscaler with its default options.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from controlplane.api.rules.policy import is_free, may_go_unready
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.cloud.view import PREFIX, ClusterView
from controlplane.controllers.ownership import controller_of
from controlplane.kube import api_service, movable_addresses
from controlplane.kube.backups import node_of, order_of
from controlplane.kube.objects import REMOVAL_TAINT, node_serves, pod_is_ready, queue_key
from controlplane.kube.storage_tables import StorageTables
from controlplane.kube.tolerations import UNSCHEDULABLE, tolerates
from controlplane.kube.volume_groups import claim_keys
from controlplane.kube.volume_history import history_of
from controlplane.kube.volumes import LOCAL_PROVISIONER, SELECTED_NODE, is_bound
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, Pod
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.scheduler.nodesets import rows_of
from controlplane.scheduler.plugins.node_affinity import matching
from controlplane.scheduler.snapshot import Group
from controlplane.scheduler.table import NodeTable

__all__ = ["budget_refusal", "last_address_holder", "pod_refusal", "protected_nodes"]

_CONTROL_PLANE_LABELS: Final = tuple(f"node-role.kubernetes.io/{role}" for role in ("control-plane", "master", "etcd"))
_KNOWN_CONTROLLERS: Final = frozenset({"Job", "ReplicaSet", "ReplicationController", "StatefulSet"})
#: A pod in ``kube-system`` without a budget keeps its node until it is this old.
_SYSTEM_POD_S: Final = 3600


def protected_nodes(
    nodes: Mapping[str, Node], storage: StorageTables, slices: Iterable[EndpointSlice]
) -> dict[str, str]:
    """The nodes that must never be removed, each with the reason."""
    found, hosts = _with_data(nodes, storage), api_service.replica_hosts(slices)
    for name, node in nodes.items():
        let_others_run()
        if hosts is None:
            found[name] = "the replicas are unknown, because the Service kubernetes does not list them"
        elif name in hosts or any(one.address in hosts for one in node.status.addresses):
            found[name] = "its machine runs a replica of the control plane"
        elif label := next((one for one in _CONTROL_PLANE_LABELS if one in node.metadata.labels), ""):
            found[name] = f"it has the label {label}"
        elif name not in found and node.metadata.annotations.get(f"{PREFIX}scale-down-disabled") == "true":
            found[name] = f"it has the annotation {PREFIX}scale-down-disabled"
    return found


def _with_data(nodes: Mapping[str, Node], storage: StorageTables) -> dict[str, str]:
    found, table = dict[str, str](), NodeTable()
    for key, claim in storage.claims.items():
        let_others_run()
        if not is_bound(claim) and SELECTED_NODE in claim.metadata.annotations:
            found[claim.metadata.annotations[SELECTED_NODE]] = f"claim {key} is getting a volume there"
    for node in nodes.values():
        let_others_run()
        table.set_node(node)
    snapshot = table.snapshot()
    for name, volume in storage.volumes.items():
        let_others_run()
        homes = []
        if volume.spec.persistentVolumeSource.csi.driver == LOCAL_PROVISIONER:
            for files in history_of(volume).replaced:
                if files.handle and not files.saved:
                    found.setdefault(files.node, f"it has replaced files of volume {name}, which no backup has")
            order = order_of(volume)
            homes = [node_of(volume), *((order.node, order.old_node) if order is not None else ())]
        elif _is_on_machine(volume):
            rows = rows_of(matching(snapshot, volume.spec.nodeAffinity.required.nodeSelectorTerms) & snapshot.present)
            homes = [snapshot.names[row] for row in rows]
        found.update(dict.fromkeys(homes, f"it has the data of volume {name}"))
    return found


def _is_on_machine(volume: PersistentVolume) -> bool:
    """Whether the volume's node affinity says where its data is. A cloud's disk only names a zone or a region."""
    source, terms = volume.spec.persistentVolumeSource, volume.spec.nodeAffinity.required.nodeSelectorTerms
    keys = (one.key for term in terms for one in (*term.matchExpressions, *term.matchFields))
    is_narrow = any(not key.endswith(("zone", "region")) for key in keys)
    return is_narrow or source.HasField("local") or source.HasField("hostPath")


def last_address_holder(view: ClusterView, name: str, going: Iterable[str]) -> str:
    """Why the node must stay for a movable address of the cluster, if the nodes in ``going`` go."""
    settings = (one for one in view.objects.namespaces if one.metadata.name == movable_addresses.NAMESPACE)
    gone = {name, *going}
    for ip in movable_addresses.MovableAddresses.of(next(settings, None)).ips:
        others = (node for other, node in view.nodes.items() if other not in gone and node_serves(node))
        if movable_addresses.can_hold(view.nodes[name], ip) and not any(
            movable_addresses.can_hold(node, ip) for node in others
        ):
            return f"no other node can hold the address {ip}"
    return ""


def pod_refusal(view: ClusterView, pod: Pod) -> str:
    """Why a pod that would have to move keeps its node."""
    why = _why_it_returns(view, pod)
    if not why and pod.metadata.annotations.get(f"{PREFIX}safe-to-evict") != "true":
        why = _why_unsafe(view, pod)
    return why and f"pod {queue_key(pod)} {why}"


def _why_it_returns(view: ClusterView, pod: Pod) -> str:
    if (owner := controller_of(pod.metadata)) is None:
        return ""
    if owner.uid in view.pod_sets and view.pod_sets[owner.uid].spec.template.spec.nodeName:
        return "would return, because its template names the node"
    if all(tolerates(pod.spec.tolerations, one) for one in (UNSCHEDULABLE, (REMOVAL_TAINT, "", "NoSchedule"))):
        return "could return, because it tolerates the taints of a drained node"
    return ""


def _why_unsafe(view: ClusterView, pod: Pod) -> str:
    meta, owner = pod.metadata, controller_of(pod.metadata)
    if (said := meta.annotations.get(f"{PREFIX}safe-to-evict")) in ("false", "on-completion"):
        return f"has the annotation {PREFIX}safe-to-evict={said}"
    remedy = f"; to allow its eviction, annotate it with {PREFIX}safe-to-evict=true"
    if owner is None:
        return f"has no controller{remedy}"
    if owner.kind not in _KNOWN_CONTROLLERS:
        return f"belongs to a {owner.kind}, which may not replace it{remedy}"
    is_young = view.now_s - meta.creationTimestamp.seconds <= _SYSTEM_POD_S
    if meta.namespace == "kube-system" and is_young and not _budgets_of(view, pod):
        return f"is in kube-system, is less than an hour old, and has no disruption budget{remedy}"
    disposable = {one.strip() for one in meta.annotations.get(f"{PREFIX}safe-to-evict-local-volumes", "").split(",")}
    for volume in pod.spec.volumes:
        source = volume.volumeSource
        is_local = source.HasField("hostPath") or (source.HasField("emptyDir") and source.emptyDir.medium != "Memory")
        if is_local and volume.name not in disposable:
            return f"has the local volume {volume.name}; to give it up, list it in {PREFIX}safe-to-evict-local-volumes"
    storage = view.objects.storage
    for key in claim_keys(pod):
        bound = storage.volumes.get(storage.claims[key].spec.volumeName) if key in storage.claims else None
        if bound is not None and bound.spec.persistentVolumeSource.HasField("hostPath"):
            return f"has its data on the node, in the hostPath volume {bound.metadata.name}"
    return ""


def budget_refusal(view: ClusterView, pod: Pod) -> str:
    """Why the API would refuse to evict the pod now."""
    budgets = [] if is_free(pod) else _budgets_of(view, pod)
    if len(budgets) > 1:
        return f"pod {queue_key(pod)} has several disruption budgets, so the API cannot evict it"
    for budget in budgets:
        if budget.status.disruptionsAllowed < 1 and (pod_is_ready(pod) or not may_go_unready(budget)):
            return f"the disruption budget {budget.metadata.name} does not allow evicting pod {queue_key(pod)}"
    return ""


def _budgets_of(view: ClusterView, pod: Pod) -> list[PodDisruptionBudget]:
    return list(view.budgets.of(Group(pod.metadata.namespace, frozenset(pod.metadata.labels.items()), "")))
