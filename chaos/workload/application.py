"""The application of experiments on machines: one web pod for each machine, a LoadBalancer Service and an Ingress.

The server takes no precautions. It has no ``preStop`` hook, and SIGTERM ends it at once. It answers with the name of
its node, but never answers a request for :data:`WAIT_PATH`. Each machine also has an idle pod, whose network the
clients of the Service use.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import Any, Final

from chaos.cluster.cluster import NAMESPACE, WORKLOAD, TestCluster
from chaos.cluster.machine_cluster import CLIENT
from controlplane.client import NotFoundError
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = [
    "NODE_PORT",
    "SERVICE_PORT",
    "WAIT_PATH",
    "application",
    "container",
    "manifest",
    "move_crowded_pod",
    "privileged_namespace",
    "replicated",
]

NODE_PORT: Final = 30080
WAIT_PATH: Final = "/wait"
SERVICE_PORT, _POD_PORT = 8000, 8080
_SERVER: Final = f"""
import asyncio, os

NODE = os.environ["NODE"].encode()

class Web(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport, self.received = transport, b""

    def data_received(self, data):
        *heads, self.received = (self.received + data).split(b"\\r\\n\\r\\n")
        for head in heads:
            if not head.startswith(b"GET {WAIT_PATH} "):
                self.transport.write(b"HTTP/1.1 200 OK\\r\\nContent-Length: %d\\r\\n\\r\\n%s" % (len(NODE), NODE))
            if b"connection: close" in head.lower():
                self.transport.close()

loop = asyncio.new_event_loop()
loop.run_until_complete(loop.create_server(Web, os.environ["POD_IP"], {_POD_PORT}))
loop.run_forever()
"""
_VERSIONS: Final = {
    **dict.fromkeys(("DaemonSet", "Deployment", "StatefulSet"), "apps/v1"),
    **dict.fromkeys(("Ingress", "NetworkPolicy"), "networking.k8s.io/v1"),
}


def manifest(kind: str, name: str, spec: dict[str, Any], namespace: str = NAMESPACE) -> dict[str, Any]:
    """Return an object of a namespace."""
    metadata = {"name": name, "namespace": namespace}
    return {"apiVersion": _VERSIONS.get(kind, "v1"), "kind": kind, "metadata": metadata, "spec": spec}


def privileged_namespace(name: str = NAMESPACE) -> dict[str, Any]:
    """Return a Namespace that allows the pods of :func:`container`."""
    labels = {"pod-security.kubernetes.io/enforce": "privileged"}
    return {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}


def container(*command: str, cpu: str = "10m", **fields: Any) -> dict[str, Any]:
    """Return a container that runs a program of the host."""
    requests = {"requests": {"cpu": cpu}}
    return {"name": "main", "image": "host", "command": [*command], "resources": requests, **fields}


def replicated(name: str, replicas: int, pod: dict[str, Any]) -> dict[str, Any]:
    """Return the spec of a Deployment or a StatefulSet whose pods have the spec ``pod`` and the label ``app=NAME``."""
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": pod}
    return {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}


def application(pods: int) -> list[dict[str, Any]]:
    """Return the objects of the application."""
    fields = {"NODE": "spec.nodeName", "POD_IP": "status.podIP"}
    server = container(
        "python3", "-ISc", _SERVER, cpu="50m",
        env=[{"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}} for name, path in fields.items()],
        readinessProbe={"httpGet": {"port": _POD_PORT}, "periodSeconds": 2},
    )  # fmt: skip
    port = {"port": SERVICE_PORT, "targetPort": _POD_PORT, "nodePort": NODE_PORT}
    backend = {"service": {"name": WORKLOAD, "port": {"number": SERVICE_PORT}}}
    rule = {"host": WORKLOAD, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]}}
    client = replicated(CLIENT, pods, {"containers": [container("sleep", "infinity", name=CLIENT)]})
    del client["replicas"]
    return [
        privileged_namespace(),
        manifest("DaemonSet", CLIENT, client),
        manifest("Deployment", WORKLOAD, replicated(WORKLOAD, pods, {"containers": [server]})),
        manifest("Service", WORKLOAD, {"type": "LoadBalancer", "selector": {"app": WORKLOAD}, "ports": [port]}),
        manifest("Ingress", WORKLOAD, {"rules": [rule]}),
    ]


async def move_crowded_pod(cluster: TestCluster) -> bool:
    """Delete the newest pod of the fullest node, if another node has two pods fewer. Return whether there was such a
    pod. Raises ApiError."""
    pods = (await cluster.client.list(Pod, namespace=NAMESPACE, label_selector=f"app={WORKLOAD}")).items
    counts = Counter(pod.spec.nodeName for pod in pods)
    if not pods or max(counts.values()) - min(counts[node] for node in cluster.seen.nodes) < 2:
        return False
    pod = max(pods, key=lambda pod: (counts[pod.spec.nodeName], pod.metadata.creationTimestamp.seconds))
    with suppress(NotFoundError):
        deleted = await cluster.client.delete(Pod, pod.metadata.name, namespace=NAMESPACE)
        await cluster.pods.caught_up(int(deleted.metadata.resourceVersion), 10.0)
    return True
