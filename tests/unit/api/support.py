"""An ApiServer on the real store, over a fake Raft that commits at once."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import yaml

from controlplane.api.access.default_roles import DEFAULTS
from controlplane.api.nodes.running import AgentCalls
from controlplane.api.registry import kind_of
from controlplane.api.server import ApiServer
from controlplane.api.stored.objects import put_op
from controlplane.base.clock import ManualClock
from controlplane.base.processes.process import uncollected
from controlplane.base.rand import SeededRand
from controlplane.etcd.kv import LocalKV
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace, Node, Pod, Service
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.store.store import Store
from tests.fakes.raft import FakeRaft

__all__ = ["Cluster", "bootstrap", "config_map", "node", "pod", "service", "within"]

_EVERYTHING = etcd.RangeRequest(key=b"\0", range_end=b"\0")
_stored_roles: list[etcd.RequestOp] = []


@contextmanager
def within(seconds: float) -> Iterator[None]:
    """Fail if the block uses more than this processor time of the thread. The limit should be many times the usual
    time.

    Garbage collection is off, because its time depends on what the earlier tests have left."""
    with uncollected():
        begun_s = time.thread_time()
        yield
        took_s = time.thread_time() - begun_s
    assert took_s < seconds


def pod(name: str, *, namespace: str = "default", labels: dict[str, str] | None = None, node: str = "") -> Pod:
    made = Pod()
    made.metadata.name, made.metadata.namespace = name, namespace
    made.metadata.labels.update(labels or {})
    made.spec.containers.add(name="main", image="host", command=["sleep", "60"])
    if node:
        made.spec.nodeName = node
    return made


def config_map(name: str, *, namespace: str = "default", **data: str) -> ConfigMap:
    made = ConfigMap(data=data)
    made.metadata.name, made.metadata.namespace = name, namespace
    return made


def service(name: str, *, cluster_ip: str = "") -> Service:
    made = Service()
    made.metadata.name, made.metadata.namespace = name, "default"
    made.spec.ports.add(name="http", port=80)
    if cluster_ip:
        made.spec.clusterIP = cluster_ip
    return made


def node(name: str, **labels: str) -> Node:
    made = Node()
    made.metadata.name = name
    made.metadata.labels.update(labels)
    return made


async def _default_roles() -> list[etcd.RequestOp]:
    """Return the writes that store the default roles and their bindings."""
    if not _stored_roles:
        template = Cluster(seed=0)
        await template.api.bootstrap()
        names = tuple(f"/{manifest['metadata']['name']}".encode() for manifest in DEFAULTS)
        stored = (await template.kv.range(_EVERYTHING)).kvs
        _stored_roles[:] = [put_op(one.key, one.value) for one in stored if one.key.endswith(names)]
    return _stored_roles


async def bootstrap(api: ApiServer, kv: LocalKV) -> None:
    """Bootstrap the API. An empty store gets copies of the default roles first, because creating them would take most
    of the time of a short test."""
    if not (await kv.range(_EVERYTHING)).kvs:
        await kv.txn(etcd.TxnRequest(success=await _default_roles()))
    await api.bootstrap()


class Cluster:
    """One replica, or with ``join`` another replica of the same cluster."""

    def __init__(
        self,
        *,
        join: Cluster | None = None,
        service_cidr: str = "127.96.0.0/16",
        name: str = "r1",
        seed: int = 1,
        agents: AgentCalls | None = None,
        disabled_plugins: tuple[str, ...] = (),
    ) -> None:
        self.store = Store()
        if join is None:
            self.raft = FakeRaft(self.store)
        else:
            self.raft = FakeRaft(self.store, name=name, join=join.raft)
        self.clock: ManualClock = ManualClock() if join is None else join.clock
        rand = SeededRand(seed)
        self.kv = LocalKV(self.raft, self.store, clock=self.clock, rand=rand)
        self.api = ApiServer(
            self.kv,
            clock=self.clock,
            rand=rand,
            service_cidr=service_cidr,
            agents=agents,
            disabled_plugins=disabled_plugins,
        )

    async def start(self) -> Cluster:
        await bootstrap(self.api, self.kv)
        return self

    async def create(self, obj: Any, **options: Any) -> Any:
        request = api_pb2.CreateRequest(object=_wrap(obj), options=api_pb2.WriteOptions(**options))
        made = _held(await self.api.create(request))
        if isinstance(obj, Namespace):  # a controller does the same
            account = api_pb2.Unstructured(api_version="v1", kind="ServiceAccount")
            account.metadata.name, account.metadata.namespace = "default", made.metadata.name
            await self.api.create(api_pb2.CreateRequest(object=_wrap(account)))
        return made

    async def update(self, obj: Any, **options: Any) -> Any:
        request = api_pb2.UpdateRequest(object=_wrap(obj), options=api_pb2.WriteOptions(**options))
        return _held(await self.api.update(request))

    async def update_status(self, obj: Any, **options: Any) -> Any:
        request = api_pb2.UpdateRequest(object=_wrap(obj), options=api_pb2.WriteOptions(**options))
        return _held(await self.api.update_status(request))

    async def get(self, resource: str, name: str, namespace: str = "default") -> Any:
        return _held(await self.api.get(api_pb2.GetRequest(resource=resource, namespace=namespace, name=name)))

    async def names(self, resource: str, **request: Any) -> list[str]:
        answer = await self.api.list(api_pb2.ListRequest(resource=resource, **request))
        return [_held(item).metadata.name for item in answer.items]

    async def delete(self, resource: str, name: str, namespace: str = "default", **request: Any) -> Any:
        return _held(
            await self.api.delete(api_pb2.DeleteRequest(resource=resource, namespace=namespace, name=name, **request))
        )

    async def patch(self, resource: str, name: str, patch: Any, *, json_patch: bool = False, **request: Any) -> Any:
        return _held(
            await self.api.patch(
                api_pb2.PatchRequest(
                    resource=resource,
                    namespace="default",
                    name=name,
                    type=api_pb2.PatchRequest.JSON if json_patch else api_pb2.PatchRequest.MERGE,
                    patch=json.dumps(patch).encode(),
                    **request,
                )
            )
        )

    async def apply(self, manifest: str | dict[str, Any], **options: Any) -> api_pb2.ApplyResponse:
        values = yaml.safe_load(manifest) if isinstance(manifest, str) else manifest
        request = api_pb2.ApplyRequest(manifest=json.dumps(values).encode(), options=api_pb2.WriteOptions(**options))
        return await self.api.apply(request)

    async def exists(self, resource: str, name: str, namespace: str = "default") -> bool:
        return name in await self.names(resource, namespace=namespace)

    async def put_raw(self, key: bytes, value: bytes) -> int:
        """Set a key without the API. Return its mod revision."""
        response = await self.kv.put(etcd.PutRequest(key=key, value=value))
        return response.header.revision


def _wrap(obj: Any) -> api_pb2.Object:
    wrapped = api_pb2.Object()
    field = "unstructured" if isinstance(obj, api_pb2.Unstructured) else kind_of(obj).field
    getattr(wrapped, field).CopyFrom(obj)
    return wrapped


def _held(wrapped: api_pb2.Object) -> Any:
    return getattr(wrapped, wrapped.WhichOneof("kind") or "")
