"""The table of frontends that is built from Services and EndpointSlices."""

from __future__ import annotations

from controlplane.kube.api_service import LABELS
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from node.proxy.table import Frontend, ProxyLocation, ServicePort, ServiceTable, service_key
from tests.unit.node.proxy.table_support import endpoint_slice, placed, service


def build(
    services: list[Service], slices: list[EndpointSlice], place: ProxyLocation | None = None
) -> dict[Frontend, ServicePort]:
    """Build the whole table from these objects."""
    table, frontends = ServiceTable(place), set[Frontend]()
    for one in services:
        key = queue_key(one)
        frontends |= table.put(key, one, [each for each in slices if service_key(each) == key])
    return {frontend: port for frontend in frontends if (port := table.get(frontend)) is not None}


def test_only_ready_endpoints_are_used_and_unset_means_ready() -> None:
    table = build([service()], [endpoint_slice(("127.1.0.1", True), ("127.1.0.2", False), ("127.1.0.3", None))])
    assert table[Frontend("127.96.0.1", 80, "TCP")].endpoints == (("127.1.0.1", 8080), ("127.1.0.3", 8080))


def test_a_service_may_ask_for_unready_endpoints_too() -> None:
    table = build([service(publishNotReadyAddresses=True)], [endpoint_slice(("127.1.0.2", False))])
    assert table[Frontend("127.96.0.1", 80, "TCP")].endpoints == (("127.1.0.2", 8080),)


def test_ports_are_matched_by_name_over_all_slices() -> None:
    other = endpoint_slice(("127.1.0.9", True))
    other.ports[0].name = "metrics"
    table = build([service()], [endpoint_slice(("127.1.0.1", True)), other, endpoint_slice(("127.1.0.2", True))])
    assert table[Frontend("127.96.0.1", 80, "TCP")].endpoints == (("127.1.0.1", 8080), ("127.1.0.2", 8080))


def test_headless_and_external_name_services_have_no_frontend() -> None:
    assert build([service(ip="None"), service(ip=""), service(type="ExternalName")], []) == {}


def test_external_ips_are_frontends_too() -> None:
    made = service()
    made.spec.externalIPs.append("127.97.0.1")
    assert set(build([made], [])) == {Frontend("127.96.0.1", 80, "TCP"), Frontend("127.97.0.1", 80, "TCP")}


def test_the_older_of_two_services_keeps_a_frontend_both_claim() -> None:
    table = build([service("late", created_s=9), service("early", created_s=3)], [])
    assert table[Frontend("127.96.0.1", 80, "TCP")].service == "early"


def test_the_next_in_line_gets_a_frontend_that_its_service_gives_up() -> None:
    table, frontend = ServiceTable(), Frontend("127.96.0.1", 80, "TCP")
    for name, created_s in (("early", 3), ("late", 9)):
        table.put(f"default/{name}", service(name, created_s=created_s))
    assert table.put("default/early", None) == {frontend}
    assert (found := table.get(frontend)) is not None
    assert found.service == "late"
    assert table.put("default/late", None) == {frontend}
    assert table.get(frontend) is None


def test_a_change_of_one_service_has_only_its_own_frontends_looked_at() -> None:
    """Regression: every change of any Service rebuilt the whole table in every agent."""
    table = ServiceTable()
    for number in range(300):
        table.put(f"default/s{number}", service(f"s{number}", port=1_000 + number))
    moved = table.put("default/s7", service("s7", port=9_000))
    assert {frontend.port for frontend in moved} == {1_007, 9_000}


def test_a_node_port_is_served_on_the_address_of_the_node() -> None:
    made = service(type="NodePort")
    made.spec.ports[0].nodePort = 30_080
    table = build([made], [endpoint_slice(("127.1.0.1", True))], ProxyLocation(ip="10.0.0.5"))
    assert table[Frontend("10.0.0.5", 30_080, "TCP")].endpoints == (("127.1.0.1", 8080),)
    assert set(build([made], [])) == {Frontend("127.96.0.1", 80, "TCP")}


def test_a_node_port_is_served_beside_the_additional_address_of_the_api() -> None:
    made = service(type="NodePort")
    made.spec.ports[0].nodePort = 30_080
    table = build([made], [endpoint_slice(("127.1.0.1", True))], ProxyLocation(ip="10.0.0.5", api="127.0.0.1:7400"))
    assert {frontend.ip for frontend in table if frontend.port == 30_080} == {"10.0.0.5", "127.0.0.1"}


def test_the_api_is_served_at_an_address_of_the_machine_as_well() -> None:
    """Behind an HTTP proxy, ``NO_PROXY=localhost,127.0.0.1`` does not cover the address of a Service."""
    api = service("kubernetes", port=443)
    api.metadata.labels.update(LABELS)
    slices = [endpoint_slice(("127.0.0.1", True), owner="kubernetes", port=7410)]
    table = build([api, service(ip="127.96.0.2")], slices, ProxyLocation(api="127.0.0.1:7400"))
    assert table.keys() == {
        Frontend("127.0.0.1", 7400, "TCP"), Frontend("127.96.0.1", 443, "TCP"), Frontend("127.96.0.2", 80, "TCP")
    }  # fmt: skip
    assert table[Frontend("127.0.0.1", 7400, "TCP")].endpoints == (("127.0.0.1", 7410),)


def test_session_affinity_has_kubernetes_default_of_three_hours() -> None:
    table = build([service(sessionAffinity="ClientIP")], [])
    assert table[Frontend("127.96.0.1", 80, "TCP")].affinity_s == 10_800


def test_slices_of_other_services_are_not_used() -> None:
    table = build([service()], [endpoint_slice(("127.1.0.1", True), owner="db")])
    assert table[Frontend("127.96.0.1", 80, "TCP")].endpoints == ()


HERE = ProxyLocation(ip="10.0.0.5", node="n1", zone="a")
VIP = Frontend("127.96.0.1", 80, "TCP")


def ips(port: ServicePort) -> list[str]:
    return [ip for ip, _ in port.endpoints]


def test_where_no_endpoint_is_ready_those_that_end_and_still_serve_are_used() -> None:
    ending = placed(("127.1.0.1", "n1"), ready=False, serving=True, terminating=True)
    ended = placed(("127.1.0.2", "n1"), ready=False, serving=False, terminating=True)
    ready = placed(("127.1.0.3", "n2"), ready=True, serving=True)
    assert ips(build([service()], [ending, ended])[VIP]) == ["127.1.0.1"]
    assert ips(build([service()], [ending, ended, ready])[VIP]) == ["127.1.0.3"]


def test_streams_of_datagrams_may_stay_with_endpoints_that_still_serve() -> None:
    made = service()
    made.spec.ports[0].protocol = "UDP"
    ending = placed(("127.1.0.1", "n1"), ready=False, serving=True, terminating=True)
    ended = placed(("127.1.0.2", "n1"), ready=False, serving=False, terminating=True)
    ready = placed(("127.1.0.3", "n2"), ready=True, serving=True)
    for one in (ending, ended, ready):
        one.ports[0].protocol = "UDP"
    port = build([made], [ending, ended, ready])[Frontend("127.96.0.1", 80, "UDP")]
    assert (ips(port), port.ending) == (["127.1.0.3"], {("127.1.0.1", 8080)})


def test_the_internal_policy_local_leaves_the_nodes_own_endpoints() -> None:
    made = service(internalTrafficPolicy="Local", type="NodePort")
    made.spec.ports[0].nodePort = 30_080
    both = placed(("127.1.0.1", "n1"), ("127.1.0.2", "n2"))
    table = build([made], [both], HERE)
    assert ips(table[VIP]) == ["127.1.0.1"]
    assert ips(table[Frontend("10.0.0.5", 30_080, "TCP")]) == ["127.1.0.1", "127.1.0.2"]
    elsewhere = build([made], [both], ProxyLocation(node="n3"))[VIP]
    assert (elsewhere.endpoints, elsewhere.takes_part) == ((), False)


def test_the_external_policy_local_is_for_every_address_but_the_cluster_ip() -> None:
    made = service(externalTrafficPolicy="Local", type="LoadBalancer")
    made.spec.ports[0].nodePort = 30_080
    made.spec.externalIPs.append("127.97.0.1")
    made.status.loadBalancer.ingress.add(ip="127.98.0.1")
    made.status.loadBalancer.ingress.add(ip="127.98.0.2", ipMode="Proxy")
    table = build([made], [placed(("127.1.0.1", "n1"), ("127.1.0.2", "n2"))], HERE)
    assert {frontend.ip: ips(port) for frontend, port in table.items()} == {
        "127.96.0.1": ["127.1.0.1", "127.1.0.2"],
        "10.0.0.5": ["127.1.0.1"],
        "127.97.0.1": ["127.1.0.1"],
        "127.98.0.1": ["127.1.0.1"],
    }


def test_outside_the_cluster_no_policy_counts() -> None:
    made = service(internalTrafficPolicy="Local")
    assert ips(build([made], [placed(("127.1.0.1", "n1"))], ProxyLocation())[VIP]) == ["127.1.0.1"]


def test_a_load_balancers_sources_are_for_its_address_only() -> None:
    made = service(type="LoadBalancer")
    made.spec.loadBalancerSourceRanges.append("10.0.0.0/8")
    made.status.loadBalancer.ingress.add(ip="127.98.0.1")
    table = build([made], [])
    assert {frontend.ip: port.sources for frontend, port in table.items()} == {
        "127.96.0.1": (),
        "127.98.0.1": ("10.0.0.0/8",),
    }


def test_endpoints_hinted_for_the_node_or_else_its_zone_are_preferred_where_all_have_hints() -> None:
    slices = placed(("127.1.0.1", "n1"), ("127.1.0.2", "n2"), ("127.1.0.3", "n3"))
    for endpoint, zone in zip(slices.endpoints, "aab", strict=True):
        endpoint.hints.forZones.add(name=zone)
    assert ips(build([service()], [slices], HERE)[VIP]) == ["127.1.0.1", "127.1.0.2"]
    assert len(ips(build([service()], [slices], ProxyLocation(node="n9", zone="c"))[VIP])) == 3
    for endpoint in slices.endpoints:
        endpoint.hints.forNodes.add(name=endpoint.nodeName)
    assert ips(build([service()], [slices], HERE)[VIP]) == ["127.1.0.1"]
    slices.endpoints[2].ClearField("hints")
    assert len(ips(build([service()], [slices], HERE)[VIP])) == 3
