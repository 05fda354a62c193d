"""Assembles the resource API of one replica on a KVStore, and creates the first objects of a cluster.

Every replica serves every request. ``operations`` reads and writes the objects.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from controlplane.api import lifecycle
from controlplane.api.access.gate import Access
from controlplane.api.access.permissions import end_open_access, make_default_roles
from controlplane.api.access.settings import AccessSettings
from controlplane.api.access.tokens import ServiceAccountTokens
from controlplane.api.admission.addresses import DEFAULT_SERVICE_CIDR, ServiceAddresses
from controlplane.api.admission.chain import AdmissionChain
from controlplane.api.admission.claims import make_local_class
from controlplane.api.admission.reviews import Admission
from controlplane.api.flow.control import FlowControl
from controlplane.api.kinds import ServedKinds
from controlplane.api.message_calls import MessageCalls
from controlplane.api.nodes.running import AgentCalls, RunningPods
from controlplane.api.operations import Operations
from controlplane.api.ownership.managers import API_SERVER
from controlplane.api.stored.objects import ObjectStore, kv_errors
from controlplane.api.writes import Writes
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.rand import Rand, SystemRand
from controlplane.kube.errors import (
    AlreadyExistsError,
)
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.store.kv import KVStore
from controlplane.store.restores import RESTORES_KEY, decode_restores

__all__ = ["ApiServer"]


class ApiServer(MessageCalls):
    """The resource API of one replica. The HTTP API calls its ``operations``. Other callers send messages to the
    methods that it inherits.

    Args:
        service_cidr: the address range of Services. It must be the same on all replicas.
        agents: the connection to the nodes' agents. With None, requests that only an agent can answer are refused.
        certificates: whether callers must present a client certificate; see ``access.gate``.
        access: how callers are authenticated and authorized. None: as in every cluster.
        disabled_plugins: the admission plugins that do not run; see ``admission.chain``.
        flow: the flow control of the replica, which its other APIs share. None: a new one.
        local_folder: the folder of a local cluster; see ``admission.newcomers``.
    """

    def __init__(
        self,
        kv: KVStore,
        *,
        clock: Clock | None = None,
        rand: Rand | None = None,
        service_cidr: str = DEFAULT_SERVICE_CIDR,
        agents: AgentCalls | None = None,
        certificates: bool = False,
        access: AccessSettings | None = None,
        disabled_plugins: Collection[str] = (),
        flow: FlowControl | None = None,
        local_folder: Path | None = None,
    ) -> None:
        self._kv = kv
        clock = clock or SystemClock()
        self._rand = rand = rand or SystemRand()
        self.flow = flow or FlowControl(clock, rand)
        self.store = ObjectStore(kv, rand)
        self.addresses = ServiceAddresses(kv, rand, service_cidr)
        kinds = ServedKinds()
        access = access or AccessSettings()
        tokens = ServiceAccountTokens(self.store, clock, rand, access.issuer, access.audiences)
        self.access = Access(self, self.store, kinds, clock, tokens, certificates=certificates, settings=access)
        self.admission = Admission(self.store, kinds, clock, rand, disabled_plugins)
        self.admission.policies.why = self.access.why
        self.chain = AdmissionChain(self.store, kinds, self.access, clock, rand, disabled_plugins, local_folder)
        self.limits, self.priorities = self.chain.limits, self.chain.priorities
        writes = Writes(self.store, self.addresses, self.admission, self.chain, clock, rand)
        self.on_write = writes.on_write
        self.running = RunningPods(self.store, agents)
        super().__init__(Operations(self.store, kinds, self.access, self.admission, writes, clock), kinds, clock)

    async def bootstrap(self, *, defaults: bool = True) -> None:
        """Create the protected namespaces and the keys that reserve node ports. With ``defaults``, also create the
        default service accounts, roles and classes. Idempotent; the leader calls it."""
        api = self.acting_as(is_reviewed=False, manager=API_SERVER)
        await end_open_access(self.store)
        await self.chain.earlier_rules.end()
        for name in lifecycle.PROTECTED_NAMESPACES:
            if await self._is_missing("namespaces", "", name):
                namespace = Namespace()
                namespace.metadata.name = name
                with suppress(AlreadyExistsError):
                    await api.create(api_pb2.CreateRequest(object=api_pb2.Object(namespace=namespace)))
            if defaults and await self._is_missing("serviceaccounts", name, "default"):
                account = api_pb2.Unstructured(api_version="v1", kind="ServiceAccount")
                account.metadata.name, account.metadata.namespace = "default", name
                with suppress(AlreadyExistsError):
                    await api.create(api_pb2.CreateRequest(object=api_pb2.Object(unstructured=account)))
        if defaults:
            await self._make_roles_and_classes(api)
        await self.addresses.reserve_stored_ports()

    async def _is_missing(self, resource: str, namespace: str, name: str) -> bool:
        """Whether this replica's store lacks an object. Controllers wait for the bootstrap of each new leader, and this
        read is faster than a create that Raft refuses."""
        found, _ = await self.store.find(self.served_kinds.of_resource(resource), namespace, name, serializable=True)
        return found is None

    async def _make_roles_and_classes(self, api: ApiServer) -> None:
        await make_default_roles(api, self.store)
        await make_local_class(
            self.store, self.served_kinds.of_resource("storageclasses"), now_s=self._now_s(), rand=self._rand
        )
        ingresses = self.served_kinds.of_resource("ingresses")
        await self.chain.ingress_classes.make_built_in(ingresses, now_s=self._now_s(), rand=self._rand)

    async def restores(self, request: api_pb2.RestoresRequest) -> api_pb2.RestoresResponse:
        """The restores of the store. The read is linearizable."""
        with kv_errors():
            found = (await self._kv.range(RangeRequest(key=RESTORES_KEY))).kvs
        record = decode_restores(found[0] if found else None)
        return api_pb2.RestoresResponse(count=record.number, revision=record.revision)

    async def create_token(self, request: api_pb2.CreateTokenRequest) -> api_pb2.CreateTokenResponse:
        """Issue a token of a service account. The token is bound to a pod."""
        pod = {"kind": "Pod", "apiVersion": "v1", "name": request.for_pod, "uid": request.pod_uid}
        spec = {
            "audiences": list(request.audiences),
            "expirationSeconds": request.expiration_seconds,
            "boundObjectRef": pod,
        }
        token, expires_at_s = await self.access.tokens.issue(request.namespace, request.service_account, spec)
        return api_pb2.CreateTokenResponse(token=token, expires_at_s=expires_at_s)

    def _now_s(self) -> int:
        return self._clock.wall_ms() // 1000
