"""Controllers and scheduler on the real API for tests of workloads. The nodes are fakes, and their pods end as their
manifests say.

A pod runs until its node is told to stop it, unless its first container has ``args: [exit, CODE]``, or ``exits`` has a
code for its completion index. An isolated node receives no messages, and its pods run on. ``alive`` contains the pods
that really run, whatever the API reports.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

import yaml

from controlplane.api.nodes.session_table import SessionTable
from controlplane.api.registry import built_in, kind_of
from controlplane.api.stored import storage
from controlplane.api.stored.objects import put_op
from controlplane.base.errors import Code
from controlplane.client.fenced import FencedClient
from controlplane.client.interface import UnavailableError
from controlplane.controllers.nodes.nodelifecycle import NodeLifecycle
from controlplane.controllers.storage.volumes import VolumeController
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.errors import InvalidError
from controlplane.kube.kinds import info_of
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.internal.v1.sessions_pb2 import OpenSession, SessionReport
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.pb.quarterdeck.v1.node_pb2 import VolumeRequest, VolumeResponse
from tests.unit.api.support import Cluster
from tests.unit.controllers.real_api_support import Replica

__all__ = ["Disks", "Fleet", "fleet"]


class Disks:
    """The volume directories on nodes, as their agents manage them. The agents of the nodes in ``away`` do not
    answer."""

    def __init__(self) -> None:
        self.away: set[str] = set()
        #: Maps volume handles to nodes.
        self.there: dict[str, str] = {}

    async def ask(self, node: Node, method: str, request: VolumeRequest, *, timeout_s: float) -> VolumeResponse:
        name = node.metadata.name
        if name in self.away:
            raise UnavailableError(Code.UNAVAILABLE, f"the agent of node {name} does not answer")
        if method == "MakeVolume":
            self.there[request.handle] = name
        elif self.there.get(request.handle) == name:
            del self.there[request.handle]
        return VolumeResponse()


class Fleet(Replica):
    """A control plane with nodes, as the module describes. To isolate a node, add its name to ``silent``."""

    def __init__(self, cluster: Cluster, more: Sequence[Any] = ()) -> None:
        table = SessionTable()
        self.disks = Disks()
        super().__init__(
            cluster,
            [lambda env: NodeLifecycle(env, table), lambda env: VolumeController(env, self.disks, lambda: "c1"), *more],
        )
        self.silent: set[str] = set()
        #: Maps UIDs to running pods.
        self.alive: dict[str, Pod] = {}
        self.exits: dict[str, int] = {}
        self._table = table
        self._reports = 0

    async def store_unchecked(self, obj: Any) -> None:
        """Write an object directly to the store, as an earlier release may have stored it."""
        kind = kind_of(obj) if not isinstance(obj, api_pb2.Unstructured) else built_in(obj.api_version, obj.kind)
        key = storage.storage_key(kind, obj.metadata.namespace, obj.metadata.name)
        await self.cluster.kv.txn(etcd.TxnRequest(success=[put_op(key, storage.encode(kind, obj)[0])]))

    async def apply(self, manifest: str, **changes: Any) -> list[str]:
        """Apply a manifest in YAML, with ``changes`` to its spec. Return the warnings."""
        values = yaml.safe_load(manifest)
        values["spec"] |= changes
        answer = await self.cluster.api.apply(
            api_pb2.ApplyRequest(manifest=json.dumps(values).encode(), default_namespace="default")
        )
        return list(answer.warnings)

    async def status(self, kind: type[Any], name: str) -> dict[str, Any]:
        """The object's status as users see it."""
        found = await self.get(kind, name)
        is_json = isinstance(found, api_pb2.Unstructured)
        return dict(json.loads(found.status.text or b"{}")) if is_json else to_json(found.status)

    async def get(self, kind: type[Any], name: str) -> api_pb2.Unstructured:
        row: Any = info_of(kind).as_type
        found: api_pb2.Unstructured = await self.client.get(row, name, namespace="default")
        return found

    async def pods(self) -> dict[str, Pod]:
        return {pod.metadata.name: pod for pod in (await self.client.list(Pod)).items}

    async def pass_time(self, seconds: float, step_s: float = 0.5) -> None:
        """Like :meth:`live`, but in larger steps."""
        for _ in range(round(seconds / step_s)):
            await self.live(0.1)
            self.clock.advance(step_s - 0.1)

    async def agents(self) -> None:
        self._reports += 1
        nodes = [node.metadata.name for node in (await self.client.list(Node)).items]
        sessions = [OpenSession(node_name=name, boot_id="1") for name in nodes if name not in self.silent]
        report = SessionReport(replica="r1", replica_boot_id="1", sequence=self._reports, sessions=sessions)
        self._table.report(report, self.clock.monotonic())
        pods = {pod.metadata.uid: pod for pod in (await self.client.list(Pod)).items}
        for uid, pod in list(self.alive.items()):
            if uid not in pods and pod.spec.nodeName not in self.silent:
                del self.alive[uid]
        for pod in pods.values():
            if pod.spec.nodeName not in self.silent:
                await self._work(pod)

    async def _work(self, pod: Pod) -> None:
        meta, status = pod.metadata, pod.status
        if meta.HasField("deletionTimestamp"):
            self.alive.pop(meta.uid, None)
            if meta.deletionGracePeriodSeconds:
                await self.client.delete(Pod, meta.name, namespace=meta.namespace, grace_period_s=0)
            return
        args = list(pod.spec.containers[0].args)
        index = meta.annotations.get("batch.kubernetes.io/job-completion-index", "")
        if index in self.exits:
            args = ["exit", str(self.exits[index])]
        if pod.spec.nodeName and status.phase == "Pending":
            self.alive[meta.uid] = pod
            status.phase = "Running"
            status.podIP = "127.128.0.1"
            status.conditions.add(type="Ready", status="True")
            status.containerStatuses.add(name=pod.spec.containers[0].name, ready=True)
        elif status.phase == "Running" and args[:1] == ["exit"]:
            code = int(args[1])
            del self.alive[meta.uid]
            status.phase = "Failed" if code else "Succeeded"
            for condition in status.conditions:
                if condition.type == "Ready":
                    condition.status = "False"
            ended = status.containerStatuses[0].state.terminated
            ended.exitCode, ended.finishedAt.seconds = code, self.clock.wall_ms() // 1000
        else:
            return
        await self.client.update_status(pod)


@asynccontextmanager
async def fleet(
    nodes: int = 3, labels: Mapping[str, str] | None = None, more: Sequence[Any] = ()
) -> AsyncIterator[Fleet]:
    """A leader with this number of nodes. The test fails if the API finds a status of a controller invalid, because
    that controller would repeat the write for ever. ``more`` creates further controllers."""
    refused: list[str] = []
    update_status = FencedClient.update_status

    async def checked(client: FencedClient, obj: Any) -> Any:
        try:
            return await update_status(client, obj)
        except InvalidError as error:
            refused.append(str(error))
            raise

    made = Fleet(await Cluster().start(), more)
    try:
        for i in range(nodes):
            await add_node(made, f"node-{i}", labels)
        with patch.object(FencedClient, "update_status", checked):
            await made.lead()
            yield made
    finally:
        await made.stop()
    assert refused == []


async def add_node(fleet: Fleet, name: str, labels: Mapping[str, str] | None = None) -> None:
    """Add a node that is ready."""
    node = Node(metadata=ObjectMeta(name=name, labels={"kubernetes.io/hostname": name, **(labels or {})}))
    for resource, amount in (("cpu", "4"), ("memory", "8Gi"), ("pods", "110")):
        node.status.allocatable[resource].string = amount
    node.status.conditions.add(type="Ready", status="True")
    await fleet.client.create(node)
