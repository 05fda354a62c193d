"""Objects for the plans of the scaler. Every node has four processors."""

from __future__ import annotations

from dataclasses import replace

from google.protobuf.json_format import ParseDict

from controlplane.cloud import node_marks, templates
from controlplane.cloud.provider import NodeGroup
from controlplane.cloud.scale_up import GroupState
from controlplane.cloud.scaler import plan_scaling
from controlplane.cloud.view import CachedObjects
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, PersistentVolumeClaim, Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget

NOW_S = 1_800_000_000
ZONE, HOSTNAME = "topology.kubernetes.io/zone", "kubernetes.io/hostname"
CA = "cluster-autoscaler.kubernetes.io/"


def node(name, *, ready=True, **labels):
    made = Node()
    made.metadata.name = made.metadata.uid = name
    made.metadata.labels.update({HOSTNAME: name} | {ZONE if key == "zone" else key: one for key, one in labels.items()})
    made.status.allocatable["cpu"].string, made.status.allocatable["memory"].string = "4", "8Gi"
    made.status.conditions.add(type="Ready", status="True" if ready else "Unknown")
    return made


def due(name, **labels):
    """A node that has been unneeded for an hour."""
    return node_marks.unneeded(node(name, **labels), NOW_S - 3600)


def closed(name, seconds=10):
    return node_marks.closed(node(name), NOW_S - seconds)


def pod(name, on="", cpu="1", *, kind="ReplicaSet", owner="", notes=None, **spec):
    """A ready pod, or one that has waited for a minute. Its label ``app`` is its name up to the first dash."""
    made = ParseDict({"spec": spec}, Pod())
    meta = made.metadata
    meta.name, meta.namespace, meta.uid, meta.labels["app"] = name, "default", name, name.partition("-")[0]
    meta.creationTimestamp.seconds = NOW_S - (1000 if on else 60)
    meta.annotations.update({CA + key: value for key, value in (notes or {}).items()})
    if kind:
        meta.ownerReferences.add(kind=kind, uid=owner or f"of-{name}", controller=True)
    (made.spec.containers or [made.spec.containers.add()])[0].resources.requests["cpu"].string = cpu
    made.spec.nodeName, made.status.phase = on, "Running" if on else "Pending"
    if on:
        made.status.conditions.add(type="Ready", status="True")
    else:
        made.status.conditions.add(type="PodScheduled", status="False", reason="Unschedulable")
    return made


def pods(count, app="web", *args, **options):
    return [pod(f"{app}-{number}", *args, **options) for number in range(count)]


def with_claim(name):
    return {"volumes": [{"name": "v", "volumeSource": {"persistentVolumeClaim": {"claimName": name}}}]}


def apart(app, key=HOSTNAME):
    term = {"topologyKey": key, "labelSelector": {"matchLabels": {"app": app}}}
    return {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}


def spread(app, key):
    rule = {"maxSkew": 1, "topologyKey": key, "whenUnsatisfiable": "DoNotSchedule"}
    return {"topologySpreadConstraints": [rule | {"labelSelector": {"matchLabels": {"app": app}}}]}


def volume(source, key="", value=""):
    made = ParseDict({"metadata": {"name": "data"}, "spec": {"persistentVolumeSource": source}}, PersistentVolume())
    if key:
        term = made.spec.nodeAffinity.required.nodeSelectorTerms.add()
        term.matchExpressions.add(key=key, operator="In", values=[value])
    return made


def claim(bound_to="", **annotations):
    made = PersistentVolumeClaim()
    made.metadata.name, made.metadata.namespace = "data", "default"
    made.metadata.annotations.update(annotations)
    if bound_to:
        made.spec.volumeName, made.status.phase = bound_to, "Bound"
        made.metadata.annotations["pv.kubernetes.io/bind-completed"] = "yes"
    return made


def daemon_set(cpu, **selector):
    made = DaemonSet()
    made.metadata.name, made.metadata.namespace, made.metadata.uid = "logs", "default", "logs"
    made.spec.template.spec.containers.add().resources.requests["cpu"].string = cpu
    made.spec.template.spec.nodeSelector.update(selector)
    return as_unstructured(made, "apps/v1")


def budget(app, allowed, name="budget", namespace="default"):
    made = PodDisruptionBudget()
    made.metadata.name, made.metadata.namespace = name, namespace
    made.spec.selector.matchLabels["app"], made.status.disruptionsAllowed = app, allowed
    return as_unstructured(made, "policy/v1")


def state(nodes, name="g", *, unregistered=0, **settings):
    """A group of these nodes, and of more machines that are coming."""
    names = (*(one.metadata.name for one in nodes), *(f"coming-{number}" for number in range(unregistered)))
    group = replace(NodeGroup(name, names, 1, 10), **settings)
    return GroupState(group, templates.learned_template(nodes) if nodes else None, range(len(nodes), len(names)))


def plan(nodes, its_pods=(), states=None, *, history=None, **objects):
    cached = CachedObjects({one.metadata.name: one for one in nodes}, its_pods, **objects)
    return plan_scaling(cached, states or [state(nodes)], NOW_S, history or {})


def notices(made):
    return {one.regarding.metadata.name: one.message for one in made.notices}
