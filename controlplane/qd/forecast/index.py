"""Relate the objects of a cluster to each other. A forecast does this once for all faults."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.controllers.nodes.nodelifecycle_decide import has_agent
from controlplane.controllers.ownership import controller_of
from controlplane.controllers.storage.attachments_decide import attaches, is_for_one_node
from controlplane.controllers.workloads import disruption_decide
from controlplane.kube.labels import selector_matches_labels
from controlplane.kube.objects import (
    MIRROR_ANNOTATION,
    node_is_silent,
    node_relays,
    pod_is_finished,
    pod_is_ready,
    queue_key,
)
from controlplane.kube.pod_mobility import is_lost
from controlplane.kube.storage_tables import StorageTables
from controlplane.kube.volume_groups import claim_keys
from controlplane.kube.volumes import LOCAL_PROVISIONER, claim_name, default_claim, default_storage_class
from controlplane.pb.k8s.admissionregistration_v1_pb2 import (
    MutatingWebhookConfiguration,
    ValidatingWebhookConfiguration,
)
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet, StatefulSet
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, Service
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.pb.k8s.storage_v1_pb2 import CSIDriver, CSINode, StorageClass
from controlplane.qd.forecast.objects import ClusterObjects
from controlplane.qd.forecast.stock import StockRules, add_volume_rules
from controlplane.scheduler.large_simulation import LargeSimulation
from controlplane.scheduler.preemption import DisruptionBudgets
from controlplane.scheduler.simulation import Simulation, replacement_of
from controlplane.scheduler.snapshot import Group

__all__ = ["ClusterIndex", "belongs_to_node", "owner_uid"]

#: Up to this size, a preemption compares all nodes, as the scheduler does.
_EXACT_NODES_MAX: Final = 20
#: The sources other than CSI that Kubernetes attaches.
_DISKS: Final = ("awsElasticBlockStore", "azureDisk", "cinder", "fc", "gcePersistentDisk", "iscsi", "vsphereVolume")


def belongs_to_node(pod: Pod) -> bool:
    """Whether the pod is static or belongs to a DaemonSet. A drain leaves it alone, and it never moves."""
    owner = controller_of(pod.metadata)
    return MIRROR_ANNOTATION in pod.metadata.annotations or (owner is not None and owner.kind == "DaemonSet")


def owner_uid(pod: Pod) -> str:
    """The uid of the pod's controller, or an empty string."""
    owner = controller_of(pod.metadata)
    return "" if owner is None else owner.uid


class ClusterIndex:
    """The objects by name and by relation. Pods are identified by uid, and other objects by ``namespace/name``.

    Attributes:
        pods: the pods that have a node, and are neither finished nor terminating.
        ready: those of them that are ready on a node that serves.
        occupied: the nodes with a pod whose end a drain awaits, also if that pod is terminating already.
        endpoints: the pods that receive the traffic of each Service.
        unserved: the Services that select pods, but have no endpoint.
        webhooks: by Service, the admission webhooks that refuse requests while that Service has no endpoint.
        budgets: copies with a current status.
        stock: None if the control plane is Quarterdeck.
        agents: the nodes that have our agent.
    """

    def __init__(self, objects: ClusterObjects, now_ms: int) -> None:
        self.objects, self.now_ms = objects, now_ms
        self.nodes = {one.metadata.name: one for one in objects.parse(Node)}
        listed = [one for one in objects.parse(Pod) if not is_lost(one)]  # these have replacements already
        self.pods = {
            one.metadata.uid: one
            for one in listed
            if one.spec.nodeName and not pod_is_finished(one) and not one.metadata.HasField("deletionTimestamp")
        }
        self.agents = {name for name, node in self.nodes.items() if has_agent(node, None, None, 0.0)}
        is_ours = objects.version is None or "quarterdeck" in objects.version or self.agents
        self.stock = None if is_ours else StockRules(objects, self.nodes, listed)
        self.lowest_priority = min((pod.spec.priority for pod in self.pods.values()), default=0)
        self.owners = {uid: owner_uid(pod) for uid, pod in self.pods.items()}
        self.names = {uid: queue_key(pod) for uid, pod in self.pods.items()}
        self.immobile = {uid for uid, pod in self.pods.items() if belongs_to_node(pod)}
        self.jobs = {one.metadata.uid: one for one in objects.parse(Job)}
        self._drivers = {one.metadata.name: one for one in objects.parse(CSIDriver)}
        self.occupied = {one.spec.nodeName for one in listed if not (belongs_to_node(one) or pod_is_finished(one))}
        relaying = {name for name, node in self.nodes.items() if node_relays(node)}
        self._reachable = {uid for uid, pod in self.pods.items() if pod.spec.nodeName in relaying}
        self.ready = {uid for uid in self._reachable if pod_is_ready(self.pods[uid])}
        self.on_node: defaultdict[str, list[str]] = defaultdict(list)
        for uid, pod in self.pods.items():
            self.on_node[pod.spec.nodeName].append(uid)
        self._named = {name: uid for uid, name in self.names.items()}
        self._replacements: dict[str, Pod] = {}
        sets: list[Any] = [*objects.parse(ReplicaSet), *objects.parse(StatefulSet)]
        self._sets = {one.metadata.uid: one for one in sets}
        namespaces = objects.parse(Namespace)
        self._namespaces = {one.metadata.name: one.metadata.labels for one in namespaces}
        self.storage = _storage(objects)
        if self.stock:
            add_volume_rules(objects.parse(CSINode), self.nodes, self.pods.values(), self.storage)
        self._knows_storage = {PersistentVolumeClaim, PersistentVolume} <= objects.lists.keys()
        self.services = {queue_key(one): one for one in objects.parse(Service)}
        self.endpoints: dict[str, list[str]] = {}
        self.services_of: defaultdict[str, list[str]] = defaultdict(list)
        self.unserved: list[str] = []
        self._find_endpoints(listed)
        self.webhooks = _webhooks(objects)
        self.budgets: dict[str, PodDisruptionBudget] = {}
        self.budgets_of: defaultdict[str, list[str]] = defaultdict(list)
        self._count_budgets(listed)
        silent = {name for name, node in self.nodes.items() if node_is_silent(node)} - self.agents
        placed = [one for one in listed if one.metadata.uid in self.pods or one.spec.nodeName in silent]
        self.simulation = (LargeSimulation if len(self.nodes) > _EXACT_NODES_MAX else Simulation)(
            self.nodes.values(), placed, namespaces=namespaces, storage=self.storage,
            budgets=self.budgets.values(),
        )  # fmt: skip

    def _find_endpoints(self, pods: Iterable[Pod]) -> None:
        labelled: defaultdict[tuple[str, str, str], set[str]] = defaultdict(set)
        for meta in (pod.metadata for pod in pods if not pod_is_finished(pod)):
            let_others_run()
            for label in meta.labels.items():
                labelled[meta.namespace, *label].add(meta.uid)
        for key, service in self.services.items():
            if service.spec.selector and service.spec.type != "ExternalName":
                selected = [labelled[service.metadata.namespace, *label] for label in service.spec.selector.items()]
                serving = self._reachable if service.spec.publishNotReadyAddresses else self.ready
                self.endpoints[key] = sorted(set.intersection(*selected, serving))
                for uid in self.endpoints[key]:
                    self.services_of[uid].append(key)
                if not self.endpoints[key] and set.intersection(*selected):
                    self.unserved.append(key)

    def lacks_endpoints(self, service: str) -> bool:
        """Whether a Service is known to have no endpoint before any fault, or not to exist."""
        if service in self.services:
            return self.endpoints.get(service) == []
        return Service in self.objects.lists

    def _count_budgets(self, pods: Iterable[Pod]) -> None:
        selectors, selected = DisruptionBudgets(), defaultdict(list)
        for given in self.objects.parse(PodDisruptionBudget):
            budget = self.budgets[queue_key(given)] = PodDisruptionBudget()
            budget.CopyFrom(given)
            selectors.put(budget)
        for pod in pods if self.budgets else ():
            let_others_run()
            meta = pod.metadata
            for budget in selectors.of(Group(meta.namespace, frozenset(meta.labels.items()), "")):
                self.budgets_of[meta.uid].append(queue_key(budget))
                selected[queue_key(budget)].append(pod)
        for key, budget in self.budgets.items():
            if not self.budget_failure(key):
                disruption_decide.count(budget, selected[key], budget.status.expectedPods, self.now_ms // 1000)

    def budget_failure(self, key: str) -> str:
        """Why the controller cannot compute a budget, or an empty string."""
        conditions = self.budgets[key].status.conditions
        return next((one.message or one.reason for one in conditions if one.reason == "SyncFailed"), "")

    def replacement(self, uid: str) -> Pod:
        """The pending pod that a controller creates in place of a pod. It has the same name and uid."""
        if uid not in self._replacements:
            pod = self.pods[uid]
            new = self._replacements[uid] = replacement_of(pod)
            if self.stock:
                new.spec.ClearField("resourceClaims")
            if not self._knows_storage:  # unknown claims would look like missing ones
                new.spec.ClearField("volumes")
                new.spec.volumes.extend(one for one in pod.spec.volumes if not claim_name(pod, one))
        return self._replacements[uid]

    def attached_claims(self, uid: str) -> list[str]:
        """The claims of a pod whose volume must be detached from its node before the replacement can start."""
        found = []
        for key in claim_keys(self.replacement(uid)) if self.storage.claims else ():
            for volume in filter(is_for_one_node, self.storage.bound([key])):
                source: Any = volume.spec.persistentVolumeSource
                is_csi = source.csi.driver not in ("", LOCAL_PROVISIONER)
                if attaches(self._drivers.get(source.csi.driver)) if is_csi else any(map(source.HasField, _DISKS)):
                    found.append(key)
        return found

    def is_pinned(self, uid: str) -> bool:
        """Whether the template of the pod names its node."""
        owner = self._sets.get(self.owners[uid])
        return owner is not None and bool(owner.spec.template.spec.nodeName)

    def predecessors(self, uid: str) -> list[tuple[str, str]]:
        """The names and uids of the pods that must be ready before a StatefulSet creates this pod again. The uid is
        empty if that pod does not run."""
        owner = self._sets.get(self.owners[uid])
        if not isinstance(owner, StatefulSet) or owner.spec.podManagementPolicy == "Parallel":
            return []
        stem, _, ordinal = (meta := self.pods[uid].metadata).name.rpartition("-")
        if not ordinal.isdecimal():
            return []
        names = [f"{stem}-{number}" for number in range(owner.spec.ordinals.start, int(ordinal))]
        return [(name, self._named.get(f"{meta.namespace}/{name}", "")) for name in names]

    def intercepts(self, webhook: Any, uid: str) -> bool:
        """Whether the API calls a webhook to create this pod again. ``matchConditions`` count as true."""
        meta = self.pods[uid].metadata
        return (
            any(
                {"CREATE", "*"} & {*one.operations}
                and {"", "*"} & {*one.rule.apiGroups}
                and {"pods", "*", "*/*", "pods/*"} & {*one.rule.resources}
                and one.rule.scope != "Cluster"
                for one in webhook.rules
            )
            and selector_matches_labels(webhook.namespaceSelector, self._namespaces.get(meta.namespace, {}))
            and selector_matches_labels(webhook.objectSelector, meta.labels)
        )


def _storage(objects: ClusterObjects) -> StorageTables:
    claims, classes = objects.parse(PersistentVolumeClaim), objects.parse(StorageClass)
    for claim in claims:
        default_claim(claim)
    for storage_class in classes:
        default_storage_class(storage_class)
    return StorageTables(claims, objects.parse(PersistentVolume), classes)


def _webhooks(objects: ClusterObjects) -> dict[str, list[Any]]:
    found = defaultdict(list)
    kinds: tuple[type[Any], ...] = (MutatingWebhookConfiguration, ValidatingWebhookConfiguration)
    for webhook in (hook for kind in kinds for one in objects.parse(kind) for hook in one.Webhooks):
        if webhook.rules and webhook.failurePolicy != "Ignore" and (service := webhook.clientConfig.service).name:
            found[f"{service.namespace}/{service.name}"].append(webhook)
    return dict(found)
