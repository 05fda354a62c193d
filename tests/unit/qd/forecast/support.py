"""Build the objects of a cluster for a forecast."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import yaml
from google.protobuf.json_format import ParseDict

from controlplane.kube.volumes import BOUND_BY_US, LOCAL_PROVISIONER
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, PersistentVolumeClaim, Pod, Service
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.qd.forecast.majority import VotingReplicas
from controlplane.qd.forecast.objects import ClusterObjects
from controlplane.qd.forecast.predict import predict
from controlplane.qd.forecast.result import PlaceForecast

NOW_MS = 1_000_000_000
_QUICK = [
    {"key": f"node.kubernetes.io/{key}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}
    for key, seconds in (("not-ready", 300), ("unreachable", 0))
]


class Sketch:
    """Nodes n0, n1 and so on with 4 cores each, in three zones. Each application has a Service."""

    def __init__(self, nodes: int = 3) -> None:
        self.lists: defaultdict[type[Any], list[Any]] = defaultdict(list)
        self.objects = ClusterObjects(self.lists)  # type: ignore[arg-type]
        for number in range(nodes):
            labels = {"host": f"n{number}", "topology.kubernetes.io/zone": f"z{number % 3}"}
            node = self.add(Node(metadata={"name": f"n{number}", "labels": labels}))
            for resource, amount in (("cpu", "4"), ("memory", "8Gi"), ("pods", "110")):
                node.status.allocatable[resource].string = amount
            node.status.conditions.add(type="Ready", status="True", reason="SessionOpen")

    def add(self, obj: Any) -> Any:
        self.lists[type(obj)].append(obj)
        return obj

    def app(self, name: str, on: Sequence[int], kind: str = "ReplicaSet", cpu: str = "0", spec: str = "") -> Service:
        """Add a ready pod on each of these nodes. ``spec`` has further fields of the pods, in YAML."""
        meta = {"namespace": "shop", "labels": {"app": name}}
        for number, node in enumerate(on):
            pod = self.add(Pod(metadata={**meta, "name": f"{name}-{number}", "uid": f"{name}-{number}"}))
            if kind:
                pod.metadata.ownerReferences.add(apiVersion="apps/v1", kind=kind, uid=name, controller=True)
            ParseDict({"nodeName": f"n{node}", "tolerations": _QUICK, **yaml.safe_load(f"{{{spec}}}")}, pod.spec)
            pod.spec.containers.add(name="main").resources.requests["cpu"].string = cpu
            pod.status.phase = "Running"
            pod.status.conditions.add(type="Ready", status="True")
        service: Service = self.add(Service(metadata={**meta, "name": name}, spec={"selector": {"app": name}}))
        return service

    def budget(self, app: str, least: int, name: str = "") -> PodDisruptionBudget:
        spec = {"selector": {"matchLabels": {"app": app}}, "minAvailable": {"intVal": least}}
        made = PodDisruptionBudget(metadata={"name": name or app, "namespace": "shop"}, spec=spec)
        self.add(made)
        return made

    def database(self, node: int, name: str = "db") -> tuple[PersistentVolumeClaim, PersistentVolume]:
        """Add a StatefulSet's pod with a volume of the node's agent."""
        volumes = f"volumes: [{{name: d, volumeSource: {{persistentVolumeClaim: {{claimName: {name}}}}}}}]"
        self.app(name, [node], "StatefulSet", spec=volumes)
        annotations = {BOUND_BY_US: "yes", "pv.kubernetes.io/bind-completed": "yes"}
        claim = PersistentVolumeClaim(
            metadata={"name": name, "namespace": "shop", "annotations": annotations},
            spec={"volumeName": name},
            status={"phase": "Bound"},
        )
        volume = PersistentVolume(metadata={"name": name}, status={"phase": "Bound"})
        volume.spec.claimRef.namespace, volume.spec.claimRef.name = "shop", name
        csi = volume.spec.persistentVolumeSource.csi
        csi.driver, csi.volumeHandle, csi.volumeAttributes["node"] = LOCAL_PROVISIONER, name, f"n{node}"
        term = volume.spec.nodeAffinity.required.nodeSelectorTerms.add()
        term.matchExpressions.add(key="host", operator="In", values=[f"n{node}"])
        return self.add(claim), self.add(volume)

    def place(self, name: str = "n0", control_plane: VotingReplicas | None = None, **options: bool) -> PlaceForecast:
        return predict(self.objects, control_plane or VotingReplicas(), NOW_MS, [name], **options).places[0]

    def failure(self, name: str = "n0", control_plane: VotingReplicas | None = None) -> list[str]:
        return [one.message for one in self.place(name, control_plane).failure]

    def drain(self, name: str = "n0", **options: bool) -> list[str]:
        return [one.message for one in self.place(name, **options).drain]
