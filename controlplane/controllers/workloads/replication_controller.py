"""The controller for ReplicationControllers, the predecessors of ReplicaSets. It works like the ReplicaSet
controller."""

from __future__ import annotations

from typing import Any

from controlplane.api.rules.core.replication_controller import default_replication_controller
from controlplane.controllers.base import Environment
from controlplane.controllers.indexes import BY_CONTROLLER
from controlplane.controllers.workload_objects import WorkloadObjects
from controlplane.controllers.workloads.replicaset import ReplicaSetController
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.core_v1_pb2 import Pod, ReplicationController

__all__ = ["ReplicationControllers"]


class ReplicationControllers(ReplicaSetController):
    name = "replicationcontroller"
    workers = 4
    kind = ReplicationController

    def __init__(self, env: Environment) -> None:
        self._objects = WorkloadObjects(env, ReplicationController, default_replication_controller)
        super().__init__(env)

    def _size(self, key: str) -> int:
        return len(self._pods.by_index(BY_CONTROLLER, self._objects.uid_of(key)))

    def _wake_adopters(self, pod: Pod) -> None:
        for obj in self._sets.list():
            if obj.metadata.namespace == pod.metadata.namespace:
                self.enqueue(queue_key(obj))

    def _find(self, key: str) -> ReplicationController | None:
        return self._objects.get(key)

    async def _write_status(self, rs: Any, status: Any) -> None:
        rs.status.CopyFrom(status)
        await self._objects.write_status(rs)
