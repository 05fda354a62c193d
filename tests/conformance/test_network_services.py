"""Connections to pods, Services, node ports and host ports."""

import time

from tests.conformance.network_api_support import SERVICE, addresses, slices
from tests.conformance.objects import Space, client, names, nodes, service, serving, workload
from tests.conformance.pods import named
from tests.conformance.support import pod

#: Shell commands that print the answer of a host and a port.
DIAL = {
    "http": "curl -sm5 http://{}:{}",
    "udp": "echo hello | nc -u -w2 -W1 {} {}",
}


def answers(at, ask, host, port, wanted, protocol="http"):
    """Wait until one of these pods answers at this address. If no pod is wanted, wait until none answers."""

    def reached():
        answer = ask(DIAL[protocol].format(host, port))
        assert answer in wanted if wanted else not answer, f"the answer is {answer!r}"
        return True

    at.api.wait(reached, 40, f"{protocol} to {host}:{port}")


def server(at, name, *ports, container=None, **spec):
    """Create a pod that answers with its name, and return it when it is ready."""
    fields = serving(*ports)
    fields["container"] |= container or {}
    at.create("pods", pod(name, labels={"app": "app", "name": name}, **fields, **spec))
    return at.ready(f"name={name}", 1)[0]


def node_addresses(at):
    found = (Space(at.api).get("nodes", name)["status"]["addresses"] for name in nodes(at))
    return {one["address"] for node in found for one in node if one["type"] in ("InternalIP", "ExternalIP")}


def entrances(at, name="web"):
    """Return each host and port at which pods reach the Service."""
    spec = at.get("services", name)["spec"]
    (port,) = spec["ports"]
    found = [(name, port["port"]), (spec["clusterIP"], port["port"])]
    if spec["type"] == "NodePort":
        found += [(address, port["nodePort"]) for address in node_addresses(at)]
    return found


def is_reachable(at, ask, wanted):
    for host, port in entrances(at):
        answers(at, ask, host, port, wanted)


@named(
    "protocol, from_node",
    {
        f"[sig-network] Networking Granular Checks: Pods should function for {way} communication: {protocol}": (
            protocol,
            way == "node-pod",
        )
        for way in ("intra-pod", "node-pod")
        for protocol in DIAL
    },
)
def test_pods_of_all_nodes(at, protocol, from_node):
    """A pod on each node answers another pod, or a process in the network of a node."""
    servers = [server(at, f"on-{node}", "http:8080", "udp:8081", nodeName=node) for node in nodes(at)]
    ask = client(at, hostNetwork=from_node)
    for one in servers:
        answers(at, ask, one["status"]["podIP"], 8080 if protocol == "http" else 8081, names([one]), protocol)


def test_node_port(at):
    """[sig-network] Services should be able to create a functioning NodePort service"""
    at.create("services", service(type="NodePort"))
    server(at, "one", "http:8080")
    is_reachable(at, client(at), {"one"})


@named(
    "kind",
    {
        f"[sig-network] Services should be able to change the type from ExternalName to {kind}": kind
        for kind in ("ClusterIP", "NodePort")
    },
)
def test_from_external_name(at, kind):
    """The Service gets an address, and serves its pods."""
    spec = {"type": "ExternalName", "externalName": "web.example.com", "selector": {"app": "app"}}
    assert not at.create("services", {"metadata": {"name": "web"}, "spec": spec})["spec"].get("clusterIP")
    change = {"type": kind, "externalName": "", "ports": [{"port": 80, "targetPort": 8080}]}
    assert at.update("services", "web", lambda one: one["spec"].update(change))["spec"]["clusterIP"]
    server(at, "one", "http:8080")
    is_reachable(at, client(at), {"one"})


@named(
    "kind",
    {
        f"[sig-network] Services should be able to change the type from {kind} to ExternalName": kind
        for kind in ("ClusterIP", "NodePort")
    },
)
def test_to_external_name(at, kind):
    """The Service loses its address and its node port, and its name resolves to the external name's address."""
    node_port = at.create("services", service(app="nothing", type=kind))["spec"]["ports"][0].get("nodePort")
    address = at.create("services", service("other"))["spec"]["clusterIP"]
    change = {"type": "ExternalName", "externalName": f"other.{at.ns}.svc.cluster.local"}
    spec = at.update("services", "web", lambda one: one["spec"].update(change))["spec"]
    assert (spec.get("clusterIP"), spec["ports"][0].get("nodePort")) == (None, None)
    if node_port:
        at.create("services", service("next", ports=[{"port": 80, "nodePort": node_port}], type="NodePort"))
    ask = client(at)
    at.api.wait(lambda: ask("getent ahostsv4 web | head -1").split()[0] == address, 60, "the other Service's address")


def has_affinity(at, ask, expected):
    """Wait until at each entrance one pod answers 16 requests, or until several pods do."""
    for host, port in entrances(at):

        def settled(host=host, port=port):
            seen = ask(f"for i in $(seq 16); do {DIAL['http'].format(host, port)} || exit; echo; done", ok=True).split()
            assert (len(seen), len(set(seen)) == 1) == (16, expected), seen
            return True

        at.api.wait(settled, 60, f"affinity {expected} at {host}:{port}")


@named(
    "kind, modes",
    {
        f"[sig-network] Services should {what} for {which}": (kind, modes)
        for which, kind in (("NodePort service", "NodePort"), ("service with type clusterIP", "ClusterIP"))
        for what, modes in (
            ("have session affinity work", ()),
            ("be able to switch session affinity", ("None", "ClientIP")),
        )
    },
)
def test_affinity(at, kind, modes):
    """With session affinity, one pod gets all requests of a client."""
    at.create("services", service(type=kind, sessionAffinity="ClientIP"))
    at.create("deployments", workload("Deployment", replicas=3, **serving("http:8080")))
    ask = client(at)
    has_endpoints(at, {(one["status"]["podIP"], 8080) for one in at.ready("app=app", 3)})
    time.sleep(2)  # proxies that know only one endpoint would seem to have affinity
    has_affinity(at, ask, True)
    for mode in modes:
        at.update("services", "web", lambda one, mode=mode: one["spec"].update(sessionAffinity=mode))
        has_affinity(at, ask, mode == "ClientIP")


def has_endpoints(at, wanted):
    def listed():
        assert addresses(slices(at)) == addresses([at.get("endpoints", "web")]) == wanted
        return True

    at.api.wait(listed, 60, "the endpoints")


def test_basic_endpoints(at):
    """[sig-network] Services should serve a basic endpoint from pods"""
    at.create("services", service())
    has_endpoints(at, set())
    ask, running = client(at), {}
    for name in ("one", "two"):
        running[name] = (server(at, name, "http:8080")["status"]["podIP"], 8080)
        has_endpoints(at, set(running.values()))
        is_reachable(at, ask, set(running))
    for name in ("one", "two"):
        at.delete("pods", name)
        del running[name]
        has_endpoints(at, set(running.values()))
        is_reachable(at, ask, set(running))


def test_two_ports(at):
    """[sig-network] Services should serve multiport endpoints from pods"""
    ports = {"one": (80, 8080), "two": (81, 8081)}
    at.create(
        "services",
        service(ports=[{"name": name, "port": port, "targetPort": name} for name, (port, _) in ports.items()]),
    )
    has_endpoints(at, set())
    ask, running = client(at), {}
    for name, (port, target) in ports.items():
        made = server(at, name, f"http:{target}", container={"ports": [{"name": name, "containerPort": target}]})
        running[name] = (made["status"]["podIP"], target)
        has_endpoints(at, set(running.values()))
        answers(at, ask, "web", port, {name})
    for name in ports:
        at.delete("pods", name)
        del running[name]
        has_endpoints(at, set(running.values()))


def test_two_protocols(at):
    """[sig-network] Services should serve endpoints on same port and different protocols"""
    ports = {
        name: {"name": name, "port": 80, "targetPort": 8080, "protocol": protocol}
        for name, protocol in (("http", "TCP"), ("udp", "UDP"))
    }
    address = at.create("services", service(ports=list(ports.values())))["spec"]["clusterIP"]
    server(at, "one", "http:8080", "udp:8080")
    ask = client(at)
    for exposed in (("http", "udp"), ("http",), ("udp",)):
        at.patch("services", "web", {"spec": {"ports": [ports[name] for name in exposed]}})
        for protocol in ports:
            answers(at, ask, address, 80, {"one"} if protocol in exposed else set(), protocol)


@named(
    "pods",
    {
        "[sig-network] EndpointSlice should support a Service with multiple ports specified in multiple "
        "EndpointSlices": (
            "one",
            "one",
        ),
        "[sig-network] EndpointSlice should support a Service with multiple endpoint IPs specified in "
        "multiple EndpointSlices": (
            "one",
            "two",
        ),
    },
)
def test_manual_slices(at, pods):
    """Each port of a Service without a selector leads to the endpoint of its own EndpointSlice."""
    at.create("services", service(app=None, ports=[{"name": f"port-{i}", "port": 80 + i} for i in range(2)]))
    ips = {name: server(at, name, "http:8080", "http:8081")["status"]["podIP"] for name in set(pods)}
    for i, name in enumerate(pods):
        body = {
            "addressType": "IPv4",
            "endpoints": [{"addresses": [ips[name]]}],
            "ports": [{"name": f"port-{i}", "port": 8080 + i}],
        }
        at.create("endpointslices", {"metadata": {"name": f"slice-{i}", "labels": {SERVICE: "web"}}, **body})
    ask = client(at)
    for i, name in enumerate(pods):
        answers(at, ask, "web", 80 + i, {name})


def test_host_ports(at):
    """[sig-network] HostPort validates that there is no conflict between pods with same hostPort but different
    hostIP and protocol"""
    node, port = min(nodes(at)), 25103
    where = {"nodeSelector": {"kubernetes.io/hostname": node}}
    own = next(
        one["address"] for one in Space(at.api).get("nodes", node)["status"]["addresses"] if one["type"] == "InternalIP"
    )
    local = "127.0.0.2" if own == "127.0.0.1" else "127.0.0.1"
    cases = {"one": (local, "http", "TCP"), "two": (own, "http", "TCP"), "three": (own, "udp", "UDP")}
    for name, (host, _, protocol) in cases.items():
        ports = [{"containerPort": 8080, "hostPort": port, "hostIP": host, "protocol": protocol}]
        server(at, name, "http:8080", "udp:8080", container={"ports": ports}, **where)
    ask = client(at, hostNetwork=True, **where)
    for name, (host, protocol, _) in cases.items():
        answers(at, ask, host, port, {name}, protocol)
