"""Service addresses: each Service gets its own from the range, and returns it when it is deleted."""

from __future__ import annotations

import asyncio
from ipaddress import IPv4Address, IPv4Network

import pytest

from controlplane.base.errors import ConfigError
from controlplane.kube.errors import ApiError, InvalidError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import Service
from tests.unit.api.support import Cluster, service


@pytest.fixture
async def cluster() -> Cluster:
    return await Cluster(service_cidr="127.96.0.0/29").start()


async def taken(cluster: Cluster) -> set[str]:
    prefix = b"/quarterdeck/ips/"
    response = await cluster.kv.range(etcd.RangeRequest(key=prefix, range_end=b"/quarterdeck/ips0"))
    return {kv.key[len(prefix) :].decode() for kv in response.kvs}


async def test_every_service_gets_an_address_of_its_own(cluster: Cluster) -> None:
    made = await asyncio.gather(*(cluster.create(service(f"s{i}")) for i in range(6)))
    addresses = {s.spec.clusterIP for s in made}
    assert len(addresses) == 6
    assert all(IPv4Address(a) in IPv4Network("127.96.0.0/29") for a in addresses)
    assert addresses.isdisjoint({"127.96.0.0", "127.96.0.7"})
    assert all(list(s.spec.clusterIPs) == [s.spec.clusterIP] for s in made)


async def test_two_replicas_never_allocate_the_same_address(cluster: Cluster) -> None:
    other = Cluster(join=cluster, service_cidr="127.96.0.0/29", name="r2", seed=2)
    other.store.restore(cluster.store.snapshot())
    made = await asyncio.gather(
        *(replica.create(service(f"s{i}")) for i, replica in enumerate((cluster, other, cluster, other)))
    )
    assert len({s.spec.clusterIP for s in made}) == 4


async def test_a_full_range_is_an_error_and_a_deleted_services_address_is_free_again(cluster: Cluster) -> None:
    for index in range(6):
        await cluster.create(service(f"s{index}"))
    with pytest.raises(ApiError, match=r"the range 127.96.0.0/29 is full \(6 in use\)"):
        await cluster.create(service("more"))
    gone = await cluster.delete("services", "s3")
    assert (await cluster.create(service("more"))).spec.clusterIP == gone.spec.clusterIP


async def test_a_requested_address_is_allocated_only_once(cluster: Cluster) -> None:
    assert (await cluster.create(service("a", cluster_ip="127.96.0.5"))).spec.clusterIP == "127.96.0.5"
    with pytest.raises(InvalidError, match=r"spec.clusterIPs: .*provided IP is already allocated"):
        await cluster.create(service("b", cluster_ip="127.96.0.5"))
    with pytest.raises(InvalidError, match=r"The range of valid IPs is 127.96.0.0/29"):
        await cluster.create(service("b", cluster_ip="10.0.0.1"))
    with pytest.raises(InvalidError, match=r"must be a valid IP address"):
        await cluster.create(service("b", cluster_ip="localhost"))


async def test_headless_and_external_name_services_have_no_address(cluster: Cluster) -> None:
    assert (await cluster.create(service("a", cluster_ip="None"))).spec.clusterIP == "None"
    external = service("b")
    external.spec.type, external.spec.externalName = "ExternalName", "example.com"
    assert not (await cluster.create(external)).spec.clusterIP
    assert await taken(cluster) == set()


async def test_an_update_keeps_the_address_and_cannot_change_it(cluster: Cluster) -> None:
    made = await cluster.create(service("a", cluster_ip="127.96.0.5"))
    silent = service("a")
    silent.spec.ports[0].port = 81
    updated = await cluster.update(silent)
    assert (updated.spec.clusterIP, updated.spec.ports[0].port) == ("127.96.0.5", 81)
    made.metadata.resourceVersion = ""
    made.spec.clusterIP = "127.96.0.6"
    with pytest.raises(InvalidError, match=r"spec.clusterIPs\[0\]: .*may not change once set"):
        await cluster.update(made)


async def test_a_change_of_type_allocates_or_frees_the_address(cluster: Cluster) -> None:
    made = await cluster.create(service("a"))
    first = made.spec.clusterIP
    made.spec.type, made.spec.externalName = "ExternalName", "example.com"
    external = await cluster.update(made)
    assert not external.spec.clusterIP
    assert await taken(cluster) == set()
    external.spec.type = "ClusterIP"
    external.spec.ClearField("externalName")
    back = await cluster.update(external)
    assert await taken(cluster) == {back.spec.clusterIP}
    assert first


@pytest.mark.parametrize("cidr", ["nonsense", "127.96.0.1/16", "::/64", "10.0.0.0/31"])
def test_an_invalid_range_is_a_config_error(cidr: str) -> None:
    with pytest.raises(ConfigError, match="service_cidr: "):
        Cluster(service_cidr=cidr)


def exposed(name: str, *node_ports: int, kind: str = "NodePort") -> Service:
    made = service(name)
    made.spec.type = kind
    del made.spec.ports[:]
    for number, node_port in enumerate(node_ports or (0,)):
        made.spec.ports.add(name=f"p{number}", port=80 + number, nodePort=node_port)
    return made


async def claimed(cluster: Cluster) -> set[int]:
    prefix = b"/quarterdeck/nodeports/"
    response = await cluster.kv.range(etcd.RangeRequest(key=prefix, range_end=b"/quarterdeck/nodeports0"))
    return {int(kv.key[len(prefix) :]) for kv in response.kvs}


@pytest.mark.parametrize("kind", ["NodePort", "LoadBalancer"])
async def test_each_port_gets_a_node_port_of_its_own_and_gives_it_back(cluster: Cluster, kind: str) -> None:
    made = await cluster.create(exposed("a", 0, 0, kind=kind))
    given = {port.nodePort for port in made.spec.ports}
    assert len(given) == 2
    assert given <= set(range(30_000, 32_768))
    assert await claimed(cluster) == given
    await cluster.delete("services", "a")
    assert await claimed(cluster) == set()


async def test_a_load_balancer_may_disable_node_ports(cluster: Cluster) -> None:
    asked = exposed("a", 0, 30_081, kind="LoadBalancer")
    asked.spec.allocateLoadBalancerNodePorts = False
    assert [port.nodePort for port in (await cluster.create(asked)).spec.ports] == [0, 30_081]


async def test_a_load_balancer_of_the_policy_local_has_a_port_for_health_checks(cluster: Cluster) -> None:
    asked = exposed("a", kind="LoadBalancer")
    asked.spec.externalTrafficPolicy = "Local"
    made = await cluster.create(asked)
    port = made.spec.healthCheckNodePort
    assert await claimed(cluster) == {port, made.spec.ports[0].nodePort}
    again = exposed("a", kind="LoadBalancer")
    again.metadata.resourceVersion = made.metadata.resourceVersion
    again.spec.externalTrafficPolicy = "Local"
    again = await cluster.update(again)
    assert again.spec.healthCheckNodePort == port
    with pytest.raises(InvalidError, match="provided port is already allocated"):
        await cluster.create(exposed("b", port))
    again.spec.externalTrafficPolicy = "Cluster"
    assert not (await cluster.update(again)).spec.healthCheckNodePort
    assert await claimed(cluster) == {made.spec.ports[0].nodePort}


async def test_a_change_of_type_clears_the_fields_of_the_old_type(cluster: Cluster) -> None:
    """`kubectl patch` that changes only the type sends back the fields of the old type."""
    made = await cluster.create(exposed("a", kind="LoadBalancer"))
    assert (made.spec.externalTrafficPolicy, made.spec.allocateLoadBalancerNodePorts) == ("Cluster", True)
    made.spec.type = "ClusterIP"
    changed = await cluster.update(made)
    assert not changed.spec.HasField("externalTrafficPolicy")
    assert not changed.spec.HasField("allocateLoadBalancerNodePorts")


@pytest.mark.parametrize("before", ["NodePort", "LoadBalancer"])
@pytest.mark.parametrize("after", ["ClusterIP", "ExternalName"])
async def test_a_change_to_a_type_without_node_ports_frees_them(cluster: Cluster, before: str, after: str) -> None:
    """Regression: `kubectl apply` with another type was refused because of the node port that the server itself had
    allocated."""
    manifest = {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "web"},
        "spec": {"type": before, "ports": [{"port": 80}]},
    }
    assert (await cluster.apply(manifest)).object.service.spec.ports[0].nodePort
    manifest["spec"] = {"type": after, "ports": [{"port": 80}], "externalName": "db.example.com"}
    changed = (await cluster.apply(manifest)).object.service
    assert (changed.spec.type, changed.spec.ports[0].nodePort) == (after, 0)
    assert await claimed(cluster) == set()


async def test_a_service_without_node_ports_cannot_ask_for_one(cluster: Cluster) -> None:
    made = await cluster.create(exposed("a"))
    made.spec.type = "ClusterIP"
    made.spec.ports[0].nodePort = 30_099
    with pytest.raises(InvalidError, match=r"spec.ports\[0\].nodePort: Forbidden"):
        await cluster.update(made)


async def test_a_requested_node_port_must_be_free_and_within_the_range(cluster: Cluster) -> None:
    assert (await cluster.create(exposed("a", 30_080))).spec.ports[0].nodePort == 30_080
    with pytest.raises(InvalidError, match=r"spec.ports\[0\].nodePort: .*30080.*provided port is already allocated"):
        await cluster.create(exposed("b", 30_080))
    with pytest.raises(InvalidError, match=r"The range of valid ports is 30000-32767"):
        await cluster.create(exposed("b", 8_080))


async def test_an_update_without_a_node_port_keeps_it_and_a_change_of_type_frees_it(cluster: Cluster) -> None:
    made = await cluster.create(exposed("a"))
    changed = exposed("a")
    changed.metadata.resourceVersion = made.metadata.resourceVersion
    changed.metadata.labels["x"] = "y"
    changed = await cluster.update(changed)
    assert changed.spec.ports[0].nodePort == made.spec.ports[0].nodePort
    changed.spec.type = "ClusterIP"
    changed.spec.ports[0].ClearField("nodePort")
    assert not (await cluster.update(changed)).spec.ports[0].nodePort
    assert await claimed(cluster) == set()


async def forget_ports(cluster: Cluster) -> None:
    """Restore the state of the first release: Services have node ports, but no allocation keys."""
    await cluster.kv.delete_range(etcd.DeleteRangeRequest(key=b"/quarterdeck/nodeports/", range_end=b"/quarterdeck/o"))


async def test_node_ports_of_the_first_release_are_reserved_by_the_next_leader(cluster: Cluster) -> None:
    """Regression: after an upgrade, another Service could get the same ports."""
    await cluster.create(exposed("a", 30_080, 30_081))
    await cluster.create(service("plain"))
    await forget_ports(cluster)
    await cluster.api.bootstrap()
    revision = cluster.store.revision
    await cluster.api.bootstrap()
    assert cluster.store.revision == revision
    with pytest.raises(InvalidError, match="provided port is already allocated"):
        await cluster.create(exposed("b", 30_081))
    await cluster.delete("services", "a")
    await cluster.create(exposed("b", 30_081))


async def test_of_two_services_with_one_node_port_the_older_keeps_it(cluster: Cluster) -> None:
    """The first release could allocate a port twice. Regression: deleting one of the two Services released the other's
    port."""
    for name in ("older", "newer"):
        await cluster.create(exposed(name, 30_080))
        await forget_ports(cluster)
    await cluster.api.bootstrap()
    await cluster.delete("services", "newer")
    with pytest.raises(InvalidError, match="provided port is already allocated"):
        await cluster.create(exposed("c", 30_080))
    await cluster.delete("services", "older")
    await cluster.create(exposed("c", 30_080))


async def test_only_ports_with_the_same_number_share_a_node_port(cluster: Cluster) -> None:
    shared = Service(metadata={"name": "dns", "namespace": "default"}, spec={"type": "NodePort"})
    shared.spec.ports.add(name="tcp", port=53)
    shared.spec.ports.add(name="udp", port=53, protocol="UDP", nodePort=31_053)
    assert [port.nodePort for port in (await cluster.create(shared)).spec.ports] == [31_053, 31_053]
    twice = Service(metadata={"name": "web", "namespace": "default"}, spec={"type": "NodePort"})
    twice.spec.ports.add(name="http", port=80, nodePort=31_764)
    twice.spec.ports.add(name="rtmp", port=1935, nodePort=31_764)
    with pytest.raises(InvalidError, match=r"spec.ports\[1\].nodePort: .*provided port is already allocated"):
        await cluster.create(twice)


async def test_the_node_port_of_an_external_name_is_allocated_when_the_type_changes(cluster: Cluster) -> None:
    ports = [{"port": 80, "nodePort": 31_080}]
    await cluster.create(
        Service(metadata={"name": "a", "namespace": "default"}, spec={"type": "NodePort", "ports": ports})
    )
    spec = {"type": "ExternalName", "externalName": "db.example.com", "ports": ports}
    other = await cluster.create(Service(metadata={"name": "b", "namespace": "default"}, spec=spec))
    other.spec.type = "NodePort"
    with pytest.raises(InvalidError, match="provided port is already allocated"):
        await cluster.update(other)
