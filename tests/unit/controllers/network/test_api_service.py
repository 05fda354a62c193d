"""The endpoints of the Service ``kubernetes`` follow the replicas. The tests use the real API in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from controlplane.api.server import ApiServer
from controlplane.base.rand import SeededRand
from controlplane.client.fenced import LEADER_KEY
from controlplane.client.inprocess import InProcessClient
from controlplane.client.shared import SharedInformers
from controlplane.controllers.manager import ControllerManager
from controlplane.controllers.network.api_service import ApiReplica, ApiServiceController
from controlplane.controllers.network.endpointslice import EndpointSliceController
from controlplane.controllers.network.service_cidr import DefaultServiceCidr
from controlplane.kube.api_service import replica_hosts
from controlplane.kube.encoding.messages import as_message, as_unstructured
from controlplane.kube.kinds import info_of
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import Endpoints, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.networking_v1_pb2 import ServiceCIDR
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.recovery.resources import is_derived
from node.proxy.table import Frontend, ServiceTable
from tests.fakes.world import RecordedEvents
from tests.unit.api.support import Cluster, service

FIRST = "127.96.0.1"


class Leader:
    """A leader that runs only the endpoint controllers. The test sets the replicas that it finds."""

    def __init__(self, cluster: Cluster, ports: tuple[int, ...] = (443, 6443), *, tls: bool = True) -> None:
        self.cluster, self.clock = cluster, cluster.clock
        self.replicas = [ApiReplica(7410 + 10 * i, "127.0.0.1", True) for i in range(3)]
        self.client = InProcessClient(cluster.api, clock=self.clock, rand=SeededRand(7))
        self.events = RecordedEvents()
        self.caches = SharedInformers(self.client, clock=self.clock, rand=SeededRand(8))
        self.manager = ControllerManager(
            self.client,
            self.caches,
            [
                EndpointSliceController,
                lambda env: DefaultServiceCidr(env, "127.96.0.0/16"),
                lambda env: ApiServiceController(env, self.find, service_cidr="127.96.0.0/16", ports=ports, tls=tls),
            ],
            events=self.events,
            clock=self.clock,
            rand=SeededRand(9),
        )

    async def find(self) -> list[ApiReplica]:
        return self.replicas

    async def live(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.1)):
            for _ in range(100):
                await asyncio.sleep(0)
            self.clock.advance(0.1)

    async def service(self) -> Service:
        return await self.client.get(Service, "kubernetes", namespace="default")

    async def endpoints(self) -> list[tuple[str, int]]:
        """The endpoints to which an agent's proxy would connect a client."""
        one = await self.service()
        table = ServiceTable()
        table.put("default/kubernetes", one, (await self.client.list(EndpointSlice, namespace="default")).items)
        found = table.get(Frontend(one.spec.clusterIP, one.spec.ports[0].port, "TCP"))
        return [] if found is None else list(found.endpoints)

    async def old_endpoints(self) -> set[tuple[str, int]]:
        """The Endpoints object that clients without support for EndpointSlices read."""
        row = info_of(Endpoints).as_type
        found = as_message(await self.client.get(row, "kubernetes", namespace="default"), Endpoints)
        return {(address.ip, port.port) for one in found.subsets for address in one.addresses for port in one.ports}


@asynccontextmanager
async def leader(
    *before: Service, cidr: str = "127.96.0.0/16", ports: tuple[int, ...] = (443, 6443), tls: bool = True
) -> AsyncIterator[Leader]:
    """Start a leader. The cluster already has these Services, from a time when its range was ``cidr``."""
    cluster = await Cluster(service_cidr=cidr).start()
    for one in before:
        await cluster.create(one)
    if cidr != "127.96.0.0/16":
        cluster.api = ApiServer(cluster.kv, clock=cluster.clock, rand=SeededRand(3))
    made = Leader(cluster, ports, tls=tls)
    running = asyncio.create_task(made.caches.run())
    put = etcd.RequestOp(request_put=etcd.PutRequest(key=LEADER_KEY, value=b"r1"))
    written = await cluster.kv.txn(etcd.TxnRequest(success=[put]))
    await made.manager.lead(api_pb2.Fence(key=LEADER_KEY, mod_revision=written.header.revision))
    await made.live(1.5)
    yield made
    await made.manager.stop_leading()
    running.cancel()
    await asyncio.wait({running})


def kubernetes(*, cluster_ip: str = "", port: int = 443) -> Service:
    made = service("kubernetes", cluster_ip=cluster_ip)
    made.metadata.labels.update({"component": "apiserver", "provider": "kubernetes"})
    made.spec.ports[0].port = port
    return made


async def test_the_hosts_of_replicas_are_published_even_while_they_are_down() -> None:
    async with leader() as r:
        r.replicas.append(ApiReplica(7410, "10.0.0.4", False))
        await r.live(1.5)
        assert replica_hosts((await r.client.list(EndpointSlice)).items) == {"127.0.0.1", "10.0.0.4"}


async def test_a_new_cluster_has_the_service_as_kubernetes_has_it() -> None:
    async with leader() as r:
        made = await r.service()
        assert (made.spec.clusterIP, made.spec.type, dict(made.spec.selector)) == (FIRST, "ClusterIP", {})
        assert [(p.name, p.port, p.protocol) for p in made.spec.ports] == [("https", 443, "TCP")]
        assert await r.endpoints() == [("127.0.0.1", port) for port in (7410, 7420, 7430)]
        assert await r.old_endpoints() == set(await r.endpoints())


async def test_replicas_on_machines_of_their_own_share_one_slice() -> None:
    async with leader() as r:
        r.replicas = [ApiReplica(2379, f"10.0.0.{i}", True) for i in (3, 1, 2)]
        await r.live(1.5)
        slices = (await r.client.list(EndpointSlice, namespace="default")).items
        assert [(s.metadata.name, [e.addresses[0] for e in s.endpoints]) for s in slices] == [
            ("kubernetes", ["10.0.0.1", "10.0.0.2", "10.0.0.3"])
        ]


async def test_a_replica_that_dies_is_no_endpoint_a_second_later_and_one_again_when_it_serves() -> None:
    async with leader() as r:
        alive = r.replicas
        r.replicas = [ApiReplica(7410, "127.0.0.1", False), *alive[1:]]
        await r.live(1.2)
        assert await r.endpoints() == [("127.0.0.1", 7420), ("127.0.0.1", 7430)]
        assert await r.old_endpoints() == set(await r.endpoints())
        r.replicas = alive
        await r.live(1.2)
        assert len(await r.endpoints()) == 3


async def test_endpoints_follow_members_that_come_go_and_move() -> None:
    async with leader() as r:
        r.replicas = [ApiReplica(7420, "127.0.0.1", True), ApiReplica(7440, "127.0.0.1", True)]
        await r.live(1.5)
        assert await r.endpoints() == [("127.0.0.1", 7420), ("127.0.0.1", 7440)]
        assert len((await r.client.list(EndpointSlice, namespace="default")).items) == 2


async def test_while_nothing_changes_nothing_is_written() -> None:
    async with leader() as r:
        before = (await r.client.list(Service)).resource_version
        await r.live(5)
        assert (await r.client.list(Service)).resource_version == before


async def test_what_a_user_deletes_or_changes_is_put_right() -> None:
    async with leader() as r:
        await r.client.delete(EndpointSlice, "kubernetes", namespace="default")
        changed = await r.service()
        changed.spec.ports[0].port = 9
        await r.client.update(changed)
        await r.live(1.5)
        assert ((await r.service()).spec.ports[0].port, len(await r.endpoints())) == (443, 3)
        await r.client.delete(Service, "kubernetes", namespace="default")
        await r.live(2.5)
        assert ((await r.service()).spec.clusterIP, len(await r.endpoints())) == (FIRST, 3)


async def test_an_upgraded_cluster_whose_first_address_is_taken_gives_another() -> None:
    async with leader(service("shop", cluster_ip=FIRST)) as r:
        assert (await r.service()).spec.clusterIP not in ("", FIRST)
        assert len(await r.endpoints()) == 3


async def test_a_users_own_service_of_that_name_is_left_alone_and_told_once() -> None:
    own = service("kubernetes")
    own.spec.selector["app"] = "book-about-it"
    async with leader(own) as r:
        await r.live(5)
        assert dict((await r.service()).spec.selector) == {"app": "book-about-it"}
        assert await r.endpoints() == []
        assert r.events.reasons() == ["NameTaken"]


async def test_a_service_restored_from_another_range_gets_an_address_of_this_one() -> None:
    """Both clusters may run on one machine, and then the agents of both would serve that address."""
    async with leader(kubernetes(cluster_ip="127.64.0.1"), cidr="127.64.0.0/17") as r:
        await r.live(1.5)
        assert ((await r.service()).spec.clusterIP, len(await r.endpoints())) == (FIRST, 3)


async def test_where_low_ports_need_root_the_service_has_a_high_one() -> None:
    async with leader(ports=(6443,)) as r:
        assert (await r.service()).spec.ports[0].port == 6443
    async with leader(kubernetes(), ports=(6443,)) as r:  # a cluster that root has created
        assert (await r.service()).spec.ports[0].port == 6443
    # replicas choose different ports, so the port must not change with every leader
    async with leader(kubernetes(port=6443)) as r:
        assert (await r.service()).spec.ports[0].port == 6443


async def test_without_tls_the_port_is_named_http() -> None:
    async with leader(kubernetes(), tls=False) as r:
        assert ((await r.service()).spec.ports[0].name, len(await r.endpoints())) == ("http", 3)


async def test_the_default_service_cidr_is_ready_and_returns_after_its_deletion() -> None:
    row = info_of(ServiceCIDR).as_type
    async with leader() as r:
        for _ in range(2):
            found = as_message(await r.client.get(row, "kubernetes"), ServiceCIDR)
            assert found.spec.cidrs == ["127.96.0.0/16"]
            assert [(one.type, one.status) for one in found.status.conditions] == [("Ready", "True")]
            assert is_derived(await r.client.get(row, "kubernetes")), "an export must not carry it to another cluster"
            await r.client.delete(row, "kubernetes")
            await r.live(0.5)


async def test_a_default_service_cidr_with_another_range_is_kept_and_not_ready() -> None:
    other = ServiceCIDR(metadata={"name": "kubernetes"}, spec={"cidrs": ["10.0.0.0/24"]})
    async with leader(as_unstructured(other, "networking.k8s.io/v1")) as r:
        found = as_message(await r.client.get(info_of(ServiceCIDR).as_type, "kubernetes"), ServiceCIDR)
        assert (found.spec, list(found.status.conditions)) == (other.spec, [])
