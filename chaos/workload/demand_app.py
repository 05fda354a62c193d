"""The manifests of the autoscaled application, which the load ``demand`` requests.

A pod answers 10 requests per second. The application starts with 3 pods, and may have 10. Whatever the number and the
size of the first nodes, they have room for only 6 of these pods, so the others need new nodes.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from chaos.cluster.undo import ImpossibleError
from controlplane.kube.pod_amounts import amounts
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.local_cluster.containerd_image import IMAGE

__all__ = ["APP", "LABELS", "NAMESPACE", "NODES_ADDED_MAX", "PODS_FIRST", "PORT", "autoscaler", "manifests"]

NAMESPACE: Final = "chaos-autoscaling"
#: Name of the Deployment, the Service, the disruption budget and the autoscaler.
APP: Final = "app"
LABELS: Final = {"app": NAMESPACE}
PORT: Final = 8080
PODS_FIRST: Final = 3
NODES_ADDED_MAX: Final = 2
_PODS_MAX: Final = 10
#: The application uses at most this many of the first nodes, which together have room for ``_ROOM`` pods.
_FIRST_NODES_USED: Final = 3
_ROOM: Final = 6
#: Without this annotation, the node group would keep every node whose pods have a hostPath volume.
_EVICTABLE: Final = {"cluster-autoscaler.kubernetes.io/safe-to-evict": "true"}
_WORKERS: Final = 2
_SERVICE_S: Final = 0.2
_CPU_S: Final = 0.004
#: The autoscaler keeps the pods at this share of their capacity.
_TARGET_SHARE: Final = 0.5


def manifests(first_nodes: Sequence[Node], *, has_images: bool) -> list[dict[str, Any]]:
    """Return the Namespace, the Deployment, the Service and the disruption budget.

    Raises:
        ImpossibleError: no node accepts pods.
    """
    used = [node for node in first_nodes if not (node.spec.unschedulable or node.spec.taints)][:_FIRST_NODES_USED]
    if not used:
        raise ImpossibleError("every node is cordoned or has a taint, so the application has no node to start on")
    avoided = [node.metadata.name for node in first_nodes if node not in used]
    program = Path(__file__).with_name("demand_pod.py").read_text(encoding="utf-8")
    container: dict[str, Any] = {
        "name": APP,
        "image": "host",
        "command": [str(Path(sys.executable).resolve()), "-ISc", program],
        "args": [str(value) for value in (PORT, _WORKERS, _SERVICE_S, _CPU_S)],
        "env": [{"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
        "readinessProbe": {"tcpSocket": {"port": PORT}, "periodSeconds": 1},
        "resources": {"requests": _requests(used)},
    }
    pod: dict[str, Any] = {"containers": [container], "terminationGracePeriodSeconds": 15}
    if avoided:
        others = {"key": "kubernetes.io/hostname", "operator": "NotIn", "values": avoided}
        required = {"nodeSelectorTerms": [{"matchExpressions": [others]}]}
        pod["affinity"] = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}
    if has_images:  # the only image that a local cluster brings has no Python, so the pod borrows this machine's
        folders = {f"python-{n}": folder for n, folder in enumerate(_python_folders())}
        container["image"] = IMAGE
        container["volumeMounts"] = [{"name": n, "mountPath": path, "readOnly": True} for n, path in folders.items()]
        pod["volumes"] = [{"name": name, "hostPath": {"path": path}} for name, path in folders.items()]
    labels = {**LABELS, "pod-security.kubernetes.io/enforce": "privileged"}
    selector = {"matchLabels": LABELS}
    template = {"metadata": {"labels": LABELS, "annotations": _EVICTABLE}, "spec": pod}
    return [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE, "labels": labels}},
        _object("apps/v1", "Deployment", {"replicas": PODS_FIRST, "selector": selector, "template": template}),
        _object("v1", "Service", {"selector": LABELS, "ports": [{"port": PORT}]}),
        _object("policy/v1", "PodDisruptionBudget", {"selector": selector, "maxUnavailable": 1}),
    ]


def autoscaler() -> dict[str, Any]:
    """Return the HorizontalPodAutoscaler. Its times are seconds instead of minutes."""
    millicores = round(1000 * _CPU_S * _TARGET_SHARE * _WORKERS / _SERVICE_S)
    target = {"type": "AverageValue", "averageValue": f"{millicores}m"}
    spec = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": APP},
        "minReplicas": PODS_FIRST,
        "maxReplicas": _PODS_MAX,
        "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": target}}],
        "behavior": {
            "scaleUp": {"policies": [{"type": "Pods", "value": _PODS_MAX, "periodSeconds": 1}]},
            "scaleDown": {"stabilizationWindowSeconds": 5},
        },
    }
    manifest = _object("autoscaling/v2", "HorizontalPodAutoscaler", spec)
    manifest["metadata"]["annotations"] = {"quarterdeck.dev/sync-period": "2s"}
    return manifest


def _requests(nodes: Sequence[Node]) -> dict[str, str]:
    """Return requests with which these nodes hold ``_ROOM`` pods. The pods use much less.

    The memory fills a node, except for the room of half a pod, which remains for other workloads. The pods of a node
    also request a third of its processors, because a busy machine would starve a container with a small request.
    """
    per_node = _ROOM // len(nodes)
    memory, cpu = (min(amounts(node.status.allocatable)[name] for node in nodes) / 1e9 for name in ("memory", "cpu"))
    return {"memory": f"{int(memory / (per_node + 0.5)) // 2**20}Mi", "cpu": f"{int(1000 * cpu / 3 / per_node)}m"}


def _object(api_version: str, kind: str, spec: dict[str, Any]) -> dict[str, Any]:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": APP, "namespace": NAMESPACE}, "spec": spec}


def _python_folders() -> list[str]:
    """Return the folders that contain this Python and its libraries."""
    system = [Path(name) for name in ("/usr", "/lib", "/lib64") if Path(name).is_dir()]
    own = Path(sys.base_prefix).resolve()
    return [str(path) for path in (*system, *([] if any(map(own.is_relative_to, system)) else [own]))]
