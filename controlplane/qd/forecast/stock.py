"""The timers and rules of Kubernetes' own control plane, as far as a cluster's objects show them."""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final

from controlplane.base.processes.options import parse_duration_s
from controlplane.kube.objects import node_is_ready, pod_is_finished, pod_is_ready
from controlplane.kube.storage_tables import StorageTables
from controlplane.kube.volume_groups import claim_keys
from controlplane.kube.volumes import nodes_of
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.k8s.storage_v1_pb2 import CSINode
from controlplane.qd.forecast.majority import VotingReplicas
from controlplane.qd.forecast.objects import ClusterObjects

__all__ = ["StockRules", "add_volume_rules"]

_MANAGER: Final = "kube-controller-manager"
#: The control plane runs as static pods or DaemonSets. A Deployment with the same labels is an add-on.
_OWNERS: Final = ("Node", "DaemonSet")
#: The CSI drivers that serve Kubernetes' former built-in volumes.
_MIGRATED: Final = {
    "awsElasticBlockStore": "ebs.csi.aws.com", "azureDisk": "disk.csi.azure.com",
    "gcePersistentDisk": "pd.csi.storage.gke.io",
}  # fmt: skip
_K3S_FLAG: Final = re.compile(r'"--kube-controller(?:-manager)?-arg(?:=|",\s*")-*([^"]+)')
_BETA, _STABLE = "failure-domain.beta.kubernetes.io/", "topology.kubernetes.io/"
_EVICTING: Final = ({"nodelifecycle", "node-lifecycle-controller"}, {"taint-eviction-controller"})


class StockRules:
    """The settings of kube-controller-manager, and the nodes of the control plane."""

    def __init__(self, objects: ClusterObjects, nodes: Mapping[str, Node], pods: Sequence[Pod]) -> None:
        self._nodes, self._unread = nodes, objects.unread
        self._parts: defaultdict[str, list[Pod]] = defaultdict(list)
        for pod in pods:
            meta = pod.metadata
            if meta.namespace != "kube-system" or any(one.kind not in _OWNERS for one in meta.ownerReferences):
                continue
            if pod.spec.nodeName and not pod_is_finished(pod):
                name = meta.labels.get("component") or meta.labels.get("k8s-app")
                self._parts[name or meta.name.removesuffix(f"-{pod.spec.nodeName}")].append(pod)
        words = [word for pod in self._parts[_MANAGER] for c in pod.spec.containers for word in (*c.command, *c.args)]
        k3s = (node.metadata.annotations.get("k3s.io/node-args", "") for node in nodes.values())
        self._flags = " ".join(words or [f"--{flag}" for one in k3s for flag in _K3S_FLAG.findall(one)])
        versions = objects.version or " ".join(node.status.nodeInfo.kubeletVersion for node in nodes.values())
        self._minor = max(map(int, re.findall(r"\bv1\.(\d{1,3})\.", versions)), default=0)
        self._grace_s = self._number("node-monitor-grace-period", 40 if 0 < self._minor < 32 else 50, parse_duration_s)
        self._rates = self._number("node-eviction-rate", 0.1), self._number("secondary-node-eviction-rate", 0.01)
        self._large = self._number("large-cluster-size-threshold", 50)
        self._unhealthy = self._number("unhealthy-zone-threshold", 0.55)
        self.forces_detach = not re.search(r"disable-force-detach-on-timeout(?!=[fF0])", self._flags)
        chosen = set((self._flag("controllers") or "*").split(","))
        self._evicts = all(
            names & chosen or ("*" in chosen and not {f"-{name}" for name in names} & chosen)
            for names in _EVICTING[: 1 if 0 < self._minor < 29 else 2]
        )
        self._zones: defaultdict[tuple[str, ...], set[str]] = defaultdict(set)
        for name, node in nodes.items():
            if "node.kubernetes.io/exclude-disruption" not in node.metadata.labels:
                self._zones[_zone(node)].add(name)
        self._ready = {name for name, node in nodes.items() if node_is_ready(node)}
        for name in (_MANAGER, "kube-scheduler"):
            if self._parts[name] and not any(map(pod_is_ready, self._parts[name])):
                self._unread.append(f"no {name} is Ready, but the forecast assumes that it works")

    def _flag(self, name: str) -> str:
        return str(["", *re.findall(rf"""(?:--|["=]){name}[= ]["']?([^\s"']+)""", self._flags)][-1])

    def _number(self, name: str, default: float, parse: Callable[[str], float] = float) -> float:
        try:
            return parse(text) if (text := self._flag(name)) else default
        except ValueError:
            self._unread.append(f"cannot read --{name} of {_MANAGER}, so its default is assumed")
            return default

    def tainted_after_s(self, lost: Collection[str]) -> dict[str, float]:
        """The latest time at which each lost node gets the taint that evicts its pods. Infinity means never."""
        ready, zones = self._ready.difference(lost), {name: _zone(self._nodes[name]) for name in lost}
        if not self._evicts or not any(ready & names for names in self._zones.values()):
            return dict.fromkeys(lost, math.inf)
        times = {}
        for zone, count in Counter(zones.values()).items():
            size, down, rate = len(self._zones[zone]), len(self._zones[zone] - ready), self._rates[0]
            if 2 < down < size and down / size >= self._unhealthy:
                rate = self._rates[1] if size > self._large else 0
            times[zone] = self._grace_s + (count - 1) / rate if rate > 0 else math.inf
        return {name: times[zone] for name, zone in zones.items()}

    def control_plane(self) -> VotingReplicas:
        """The members of etcd and the other programs, by their pods, or else by the roles of the nodes."""
        members = self._hosts("etcd", "etcd")
        hosts = {name: self._hosts(name, "control-plane") for name in ("kube-apiserver", _MANAGER, "kube-scheduler")}
        programs = {name: [node for node in on if on[node]] for name, on in hosts.items() if any(on.values())}
        return VotingReplicas(sorted(members), [name for name in members if not members[name]], programs=programs)

    def _hosts(self, program: str, role: str) -> dict[str, bool]:
        pods = {pod.spec.nodeName: pod_is_ready(pod) for pod in self._parts[program]}
        labelled = (name for name, n in self._nodes.items() if f"node-role.kubernetes.io/{role}" in n.metadata.labels)
        return {name: pods.get(name, True) and name in self._ready for name in pods or labelled}

    def notes(self) -> Iterator[str]:
        """Yield the timers, and what the objects do not show."""
        release = f"Kubernetes 1.{self._minor}" if self._minor else "current Kubernetes"
        source = f"the flags of {_MANAGER}"
        if not self._flag("node-monitor-grace-period"):
            source += f" {'do not set it' if self._flags else 'are unknown'}; this is the default of {release}"
        yield f"a silent node counts as failed after {self._grace_s:g} s, and gets traffic until then ({source})"
        if not self._hosts("etcd", "etcd"):
            yield "the machines of the control plane's store are unknown, so the loss of its majority is not forecast"
        yield "unknown: the scheduler's configuration, and whether a cloud or an autoscaler deletes or adds nodes"


def _zone(node: Node) -> tuple[str, ...]:
    labels = node.metadata.labels
    return tuple(labels.get(_BETA + key) or labels.get(_STABLE + key, "") for key in ("region", "zone"))


def add_volume_rules(
    limits: Sequence[CSINode], nodes: Mapping[str, Node], pods: Collection[Pod], storage: StorageTables
) -> None:
    """Write two rules of kube-scheduler into the objects. The zone labels of a volume become its node affinity, and
    the number of volumes that a driver can attach to a node becomes a resource."""
    for volume in storage.volumes.values():
        if not volume.spec.nodeAffinity.HasField("required") and (zones := nodes_of(volume)) is not None:
            volume.spec.nodeAffinity.required.CopyFrom(zones)
    counts = {(one.metadata.name, d.name): d.allocatable.count for one in limits for d in one.spec.drivers}
    limited = {driver for (_, driver), count in counts.items() if count}
    for name, node in nodes.items():
        for driver in limited if node.status.allocatable else ():
            node.status.allocatable[f"attachments of {driver}"].string = str(counts.get((name, driver)) or 10_000)
    counted = set[tuple[str, str]]()
    for pod in pods if limited else ():
        volumes = [
            one for one in storage.bound(claim_keys(pod)) if (pod.spec.nodeName, one.metadata.name) not in counted
        ]
        counted.update((pod.spec.nodeName, one.metadata.name) for one in volumes)
        sources = [one.spec.persistentVolumeSource for one in volumes]
        drivers = Counter(one.csi.driver for one in sources)
        drivers.update(_MIGRATED.get(field.name, "") for one in sources for field, _ in one.ListFields())
        for driver in limited & drivers.keys():
            pod.spec.overhead[f"attachments of {driver}"].string = str(drivers[driver])
