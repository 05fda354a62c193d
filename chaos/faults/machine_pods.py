"""Further pods on test machines: pods that must survive a fault, and pods that take the disk or the processors.

Each fault has its own namespace, and undoing deletes it. The greedy pods also stop by themselves after two minutes.
"""

from __future__ import annotations

import shutil
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.observe import view
from chaos.cluster.undo import JSON, DeviationError, Injection, Undo
from chaos.faults.fault import Fault, nodes_only
from chaos.faults.machines import OnMachines, machines_of
from chaos.parameters import Parameter, Whole, checked
from chaos.workload.application import container, manifest, privileged_namespace, replicated
from controlplane.base.rand import Rand
from controlplane.client import NotFoundError
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Pod

__all__ = ["FAULTS", "fill_proof"]

_PATIENCE_S: Final = 120.0
_POLL_S: Final = 0.25
_SPINNERS_MAX: Final = 50
#: A disk counts as filled if this share of it is used.
_FILLED: Final = 0.8
_MOUNTS: Final = [{"name": "data", "mountPath": "/mnt"}]
#: Appends up to 50 MB a second, and goes on when the disk is full.
_FILL: Final = "while :; do head -c 10M /dev/zero >> /mnt/file 2> /dev/null; sleep 0.2; done"
_SPIN: Final = "while :; do :; done"


class _PodsOnMachines(OnMachines):
    """A fault that runs pods on each of its targets, and returns when all of them have started."""

    target = "all-nodes"
    says: str

    @property
    def _namespace(self) -> str:
        return f"chaos-{self.name}"

    @abstractmethod
    def _objects(self, node: str, params: Mapping[str, JSON]) -> list[tuple[str, str, dict[str, Any]]]:
        """Return the kind, the name and the spec of each object for one node."""

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        given = checked(self.name, params, self.params)
        nodes_only(self.name, targets, cluster.seen.nodes)
        objects = [
            manifest(kind, f"{name}-{node}", spec, self._namespace)
            for node in targets
            for kind, name, spec in self._objects(node, given)
        ]
        says, undo = f"{self.says} on {', '.join(targets)}", (Undo(self.name, {}),)
        return Injection(self.name, tuple(targets), {"objects": objects}, undo, quorum_lost=False, says=says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        objects = injection.args["objects"]
        await run_in_thread(machines_of(cluster).apply, [privileged_namespace(self._namespace), *objects])
        wanted = sum(one["spec"].get("replicas", one["kind"] == "Pod") for one in objects)
        deadline_s, started = cluster.clock.monotonic() + _PATIENCE_S, set[str]()
        while len(started) < wanted:
            if cluster.clock.monotonic() > deadline_s:
                raise DeviationError(f"only {len(started)} of {wanted} pods have started after {_PATIENCE_S:g} s")
            await cluster.clock.sleep(_POLL_S)
            started |= {pod.metadata.uid for pod in await self._pods(cluster) if pod.status.phase == "Running"}
        return {}

    async def _pods(self, cluster: TestCluster) -> Sequence[Pod]:
        return (await cluster.patiently(lambda: cluster.client.list(Pod, namespace=self._namespace))).items

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        deadline_s = cluster.clock.monotonic() + _PATIENCE_S
        with suppress(NotFoundError):  # the namespace is gone
            await cluster.patiently(lambda: cluster.client.delete(Namespace, self._namespace))
            while cluster.clock.monotonic() < deadline_s:
                await cluster.patiently(lambda: cluster.client.get(Namespace, self._namespace))
                await cluster.clock.sleep(_POLL_S)
            raise DeviationError(f"the namespace {self._namespace} still exists after {_PATIENCE_S:g} s")


class KeptPods(_PodsOnMachines):
    """Pods that no other machine can take over, such as a database."""

    name = "kept-pods"
    doc = "run a pod with a volume, one of a StatefulSet and one without a controller; healing reports those that ended"
    says = "pods that must stay"
    prepares = True

    def __init__(self) -> None:
        #: The name and the process groups of each pod at its start, by uid.
        self._started: dict[str, tuple[str, Sequence[int]]] = {}

    def _objects(self, node: str, params: Mapping[str, JSON]) -> list[tuple[str, str, dict[str, Any]]]:
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
        plain = _pod(node, container("sleep", "86400"))
        volume = {"name": "data", "persistentVolumeClaim": {"claimName": f"data-{node}"}}
        with_volume = _pod(node, container("sleep", "86400", volumeMounts=_MOUNTS), volumes=[volume])
        return [
            ("PersistentVolumeClaim", "data", claim),
            ("Deployment", "volume", replicated(f"volume-{node}", 1, with_volume)),
            ("StatefulSet", "stateful", replicated(f"stateful-{node}", 1, plain)),
            ("Pod", "bare", plain),
        ]

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        await super().inject(cluster, injection)
        pods, processes = map(view, await self._pods(cluster)), cluster.driver.pod_processes()
        self._started = {pod.uid: (pod.name, processes.get(pod.uid, ())) for pod in pods}
        return {}

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        staying = {pod.uid for pod in map(view, await self._pods(cluster)) if not pod.deleting}
        processes = cluster.driver.pod_processes()
        ended = [
            f"{name} {'lost its process' if uid in staying else 'was deleted'}"
            for uid, (name, groups) in self._started.items()
            if uid not in staying or processes.get(uid) != groups
        ]
        return {"pods_kept": len(self._started), "pods_ended": sorted(ended)}


class FillDisk(_PodsOnMachines):
    """A pod on each machine writes without end."""

    name = "pods-fill-disk"
    doc = "a Deployment on each machine writes to an emptyDir without end, on the disk of the control-plane replica"
    says = "pods fill the disk"

    def _objects(self, node: str, params: Mapping[str, JSON]) -> list[tuple[str, str, dict[str, Any]]]:
        pod = _pod(node, _greedy(_FILL, volumeMounts=_MOUNTS), volumes=[{"name": "data", "emptyDir": {}}])
        return [("Deployment", "fill", replicated(f"fill-{node}", 1, pod))]

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        disks = {name: shutil.disk_usage(machines_of(cluster).node_dir(name)) for name in injection.victims}
        return fill_proof({name: disk.used / disk.total for name, disk in disks.items()}, await self._pods(cluster))


def fill_proof(used: Mapping[str, float], pods: Sequence[Pod]) -> Mapping[str, JSON]:
    """Return whether each machine's disk is nearly full, or its writing pod was evicted. ``used`` has the used share of
    each disk."""
    evicted = {pod.spec.nodeName for pod in pods if pod.status.reason == "Evicted"}
    return {"bit": all(share >= _FILLED or name in evicted for name, share in used.items()), "evicted": len(evicted)}


class Spin(_PodsOnMachines):
    """Pods with small requests keep all processors busy."""

    name = "pods-spin"
    doc = "pods that request 10m of a processor compute without end"
    says = "pods keep the processors busy"
    params: Mapping[str, Parameter] = {
        "pods": Whole(f"pods on each machine, 10 by default and at most {_SPINNERS_MAX}", 1, _SPINNERS_MAX, default=10)
    }

    def _objects(self, node: str, params: Mapping[str, JSON]) -> list[tuple[str, str, dict[str, Any]]]:
        count = params["pods"]
        return [("Deployment", "spin", replicated(f"spin-{node}", count, _pod(node, _greedy(_SPIN))))]


def _pod(node: str, main: dict[str, Any], **fields: Any) -> dict[str, Any]:
    place = {"kubernetes.io/hostname": node}
    return {"containers": [main], "nodeSelector": place, "terminationGracePeriodSeconds": 1, **fields}


def _greedy(script: str, **fields: Any) -> dict[str, Any]:
    return container("sh", "-c", 'timeout --foreground 120 sh -c "$0"; exec sleep 86400', script, **fields)


FAULTS: Final[tuple[Fault, ...]] = (KeptPods(), FillDisk(), Spin())
