"""The DNS names of Services and their pods, as Kubernetes defines them."""

from __future__ import annotations

import ipaddress
import struct

import pytest

from node.dns import dns_message as dns
from node.dns.cluster_names import ClusterNames, ResolvedName
from tests.unit.node.dns.cluster_names_support import Known
from tests.unit.node.proxy.table_support import endpoint_slice, service


def stateful() -> Known:
    """``db``, a headless Service with three endpoints: db-0, db-1, which is not ready, and one without a hostname."""
    made = endpoint_slice(("127.1.0.1", True), ("127.1.0.2", False), ("127.1.0.3", True), owner="db", port=5432)
    made.endpoints[0].hostname, made.endpoints[1].hostname = "db-0", "db-1"
    return Known(service("db", ip="None"), service("web"), slices=[made])


def ask(known: Known, name: str, kind: int = dns.A) -> ResolvedName:
    found = ClusterNames(known).find(tuple(f"{name}.cluster.local".split(".")), kind)
    assert found is not None
    return found


def ips(found: ResolvedName) -> list[str]:
    return [str(ipaddress.ip_address(record.data)) for record in found.records]


def test_a_service_has_its_address() -> None:
    assert ips(ask(stateful(), "web.default.svc")) == ["127.96.0.1"]


def test_a_headless_service_has_those_of_its_ready_pods() -> None:
    assert ips(ask(stateful(), "db.default.svc")) == ["127.1.0.1", "127.1.0.3"]


def test_a_pod_of_a_stateful_set_has_its_own() -> None:
    known = stateful()
    assert ips(ask(known, "db-0.db.default.svc")) == ["127.1.0.1"]
    assert ips(ask(known, "127-1-0-3.db.default.svc")) == ["127.1.0.3"]
    assert ask(known, "db-1.db.default.svc").code == dns.NO_SUCH_NAME
    known.services["db"].spec.publishNotReadyAddresses = True
    assert ips(ask(known, "db-1.db.default.svc")) == ["127.1.0.2"]


def test_named_ports_are_found() -> None:
    (of_service,) = ask(stateful(), "_http._tcp.web.default.svc", dns.SRV).records
    assert struct.unpack("!3H", of_service.data[:6]) == (0, 100, 80)
    assert of_service.data[6:] == dns.encoded(("web", "default", "svc", "cluster", "local"))
    of_pods = ask(stateful(), "_http._tcp.db.default.svc", dns.SRV).records
    assert [struct.unpack("!3H", one.data[:6]) for one in of_pods] == [(0, 50, 5432)] * 2
    assert of_pods[0].data[6:] == dns.encoded(("db-0", "db", "default", "svc", "cluster", "local"))


def test_an_external_name_is_an_alias() -> None:
    found = ask(Known(service("old", ip="", type="ExternalName", externalName="DB.example.")), "old.default.svc")
    assert found.alias == ("db", "example")
    assert [(one.type, one.data) for one in found.records] == [(dns.CNAME, dns.encoded(("db", "example")))]


@pytest.mark.parametrize(
    "name",
    ["gone.default.svc", "web.other.svc", "x.web.default.svc", "_no._tcp.web.default.svc", "_http._udp.web.default.svc",
     "http._tcp.web.default.svc", "a.b.c.web.default.svc", "other.svc", "web.default", "web"],
)  # fmt: skip
def test_other_names_of_the_domain_are_none(name: str) -> None:
    assert ask(stateful(), name) == ResolvedName(dns.NO_SUCH_NAME)


@pytest.mark.parametrize("name", ["web.default.svc", "_http._tcp.web.default.svc", "default.svc", "svc"])
def test_a_name_without_that_kind_of_record_exists_all_the_same(name: str) -> None:
    """Otherwise a program that asks for IPv6 first concludes that the Service does not exist."""
    assert ask(stateful(), name, dns.AAAA) == ResolvedName()


def test_a_headless_service_without_a_ready_pod_has_no_name() -> None:
    assert ask(Known(service("db", ip="None")), "db.default.svc").code == dns.NO_SUCH_NAME


def test_names_outside_the_domain_are_not_the_clusters() -> None:
    names = ClusterNames(stateful())
    assert names.find(("web", "example"), dns.A) is None
    assert names.find((), dns.A) is None
    assert names.find(("local",), dns.A) is None


@pytest.mark.parametrize(
    ("ip", "name"),
    [
        ("127.96.0.1", "web"),
        ("127.1.0.1", "db-0.db"),
        ("127.1.0.3", "127-1-0-3.db"),
        ("127.1.0.2", ""),  # not ready
        ("127.1.0.9", ""),
    ],
)
def test_an_address_leads_back_to_its_name(ip: str, name: str) -> None:
    labels = (*reversed(ip.split(".")), "in-addr", "arpa")
    found = ClusterNames(stateful()).find_address(labels, dns.PTR)
    assert found is not None
    names = [dns.encoded((*name.split("."), "default", "svc", "cluster", "local"))] if name else []
    assert [record.data for record in found.records] == names
    assert (found.code == dns.NO_SUCH_NAME) is not bool(name)


def test_addresses_of_others_are_for_their_own_resolvers() -> None:
    assert ClusterNames(stateful()).find_address(("7", "0", "0", "10", "in-addr", "arpa"), dns.PTR) is None
