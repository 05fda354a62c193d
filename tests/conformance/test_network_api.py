"""The API of network kinds, and the controllers of Endpoints and EndpointSlices."""

import random
import time

from tests.conformance.network_api_support import addresses, slices
from tests.conformance.objects import (
    Space,
    client,
    condition,
    crud_works,
    is_discovered,
    names,
    service,
    status_works,
    workload,
)
from tests.conformance.support import pod, unique

MANAGER = "endpointslice.kubernetes.io/managed-by"


def labelled(at, name, **body):
    return {"metadata": {"name": name, "labels": {"of": at}}, **body}


def test_slices_api(api, at):
    """[sig-network] EndpointSlice should support creating EndpointSlice API operations"""
    is_discovered(api, "discovery.k8s.io", "v1", "endpointslices")
    bodies = [
        labelled(
            at.ns,
            f"s-{i}",
            addressType="IPv4",
            endpoints=[{"addresses": [f"192.0.2.{i}"]}],
            ports=[{"name": "a", "port": 80}],
        )
        for i in range(3)
    ]
    crud_works(
        at, "endpointslices", bodies, lambda s: s.update(endpoints=[{"addresses": ["192.0.2.9"]}]), f"of={at.ns}"
    )


def test_ingress_api(api, at):
    """[sig-network] Ingress API should support creating Ingress API operations"""
    is_discovered(api, "networking.k8s.io", "v1", "ingresses", "ingresses/status")
    spec = {"ingressClassName": "example", "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}
    bodies = [labelled(at.ns, f"i-{i}", spec=spec) for i in range(3)]
    crud_works(at, "ingresses", bodies, lambda i: i["spec"].update(rules=[{"host": "a.example.com"}]), f"of={at.ns}")
    at.create("ingresses", bodies[0])

    def balancer(ip):
        return {"loadBalancer": {"ingress": [{"ip": ip}]}}

    at.patch(
        "ingresses", "i-0", {"metadata": {"annotations": {"patched": "yes"}}, "status": balancer("192.0.2.1")}, "status"
    )
    found = at.get("ingresses", "i-0")
    assert (found["status"], found["metadata"].get("annotations")) == (balancer("192.0.2.1"), {"patched": "yes"})
    at.update("ingresses", "i-0", lambda i: i.update(status=balancer("192.0.2.2")), "status")
    assert at.get("ingresses", "i-0", "status")["status"] == balancer("192.0.2.2")


def test_ingressclass_api(api):
    """[sig-network] IngressClass API should support creating IngressClass API operations"""
    is_discovered(api, "networking.k8s.io", "v1", "ingressclasses")
    name = unique("conf")
    bodies = [labelled(name, f"{name}-{i}", spec={"controller": "example.com/none"}) for i in range(3)]
    crud_works(
        Space(api),
        "ingressclasses",
        bodies,
        lambda c: c["spec"].update(
            parameters={"apiGroup": "example.com", "kind": "Setting", "name": "a", "scope": "Cluster"}
        ),
        f"of={name}",
    )


def test_ipaddress_api(api):
    """[sig-network] ServiceCIDR and IPAddress API should support IPAddress API operations"""
    is_discovered(api, "networking.k8s.io", "v1", "ipaddresses")
    name, number = unique("conf"), random.randrange(1, 0xFFFF)
    parent = {"group": "", "resource": "services", "namespace": "default", "name": name}
    bodies = [labelled(name, f"2001:db8::{number:x}:{i}", spec={"parentRef": parent}) for i in (1, 2, 3)]
    crud_works(Space(api), "ipaddresses", bodies, lambda a: None, f"of={name}")


def test_servicecidr_api(api):
    """[sig-network] ServiceCIDR and IPAddress API should support ServiceCIDR API operations"""
    is_discovered(api, "networking.k8s.io", "v1", "servicecidrs", "servicecidrs/status")
    name, at = unique("conf"), Space(api)
    bodies = [
        labelled(name, f"{name}-{i}", spec={"cidrs": [f"2001:db8:{random.randrange(1, 0xFFFF):x}:{i + 1}::/112"]})
        for i in range(3)
    ]
    crud_works(at, "servicecidrs", bodies, lambda c: None, f"of={name}")
    at.create("servicecidrs", bodies[0])
    try:
        status_works(at, "servicecidrs", f"{name}-0")
    finally:
        at.delete("servicecidrs", f"{name}-0")


def test_endpoints_lifecycle(at):
    """[sig-network] Endpoints should test the lifecycle of an Endpoint"""
    subsets = [{"addresses": [{"ip": "192.0.2.1"}], "ports": [{"name": "http", "port": 80, "protocol": "TCP"}]}]
    made = at.create("endpoints", labelled(at.ns, "one", subsets=subsets))
    assert names(Space(at.api).list("endpoints", f"of={at.ns}")) == {"one"}
    at.update("endpoints", "one", lambda e: e["metadata"]["labels"].update(updated="yes"))
    assert at.get("endpoints", "one")["metadata"]["labels"]["updated"] == "yes"
    at.patch(
        "endpoints",
        "one",
        {"subsets": [{"addresses": [{"ip": "192.0.2.2"}], "ports": [{"name": "test", "port": 8080}]}]},
    )
    assert addresses([at.get("endpoints", "one")]) == {("192.0.2.2", 8080)}
    at.delete("endpoints", selector=f"of={at.ns}")
    at.api.wait(lambda: at.gone("endpoints", "one"), 30)
    events = at.api.watch(
        f"{at.path('endpoints')}?watch=1&labelSelector=of={at.ns}&resourceVersion={made['metadata']['resourceVersion']}",
        5,
        until=lambda t, o: t == "DELETED",
    )
    assert [t for t, _ in events] == ["MODIFIED", "MODIFIED", "DELETED"]


def test_apiserver_endpoints(api):
    """[sig-network] API Server should have Endpoints and EndpointSlices pointing to API Server"""
    at = Space(api, "default")
    listed = addresses(slices(at, "kubernetes"))
    assert listed
    assert addresses([at.get("endpoints", "kubernetes")]) == listed


def test_kubernetes_service(at):
    """[sig-network] API Server should provide secure master service"""
    (port,) = Space(at.api, "default").get("services", "kubernetes")["spec"]["ports"]
    assert (port["name"], port["port"], port["protocol"]) == ("https", 443, "TCP")
    ca = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt"
    assert '"gitVersion"' in client(at)(f"curl -sm10 --cacert {ca} https://kubernetes.default.svc/version", ok=True)


def three(at):
    """Create two pods and three Services, and return the expected endpoints of each Service."""
    for i, ports in enumerate(([("one", 3000)], [("one", 3001), ("two", 3002)]), 1):
        labels = {"app": f"p{i}", "both": "yes"}
        at.create(
            "pods",
            pod(
                f"p{i}",
                "exec sleep 100000",
                labels=labels,
                container={"ports": [{"name": n, "containerPort": p} for n, p in ports]},
            ),
        )
    at.create("services", service("number", "p1", [{"port": 80, "targetPort": 3000}]))
    at.create(
        "services",
        {
            **service("named", None, [{"name": "http", "port": 80, "targetPort": "one"}]),
            "spec": {"selector": {"both": "yes"}, "ports": [{"name": "http", "port": 80, "targetPort": "one"}]},
        },
    )
    at.create("services", service("none", "nothing"))
    one, two = (at.ready(f"app=p{i}", 1)[0]["status"]["podIP"] for i in (1, 2))
    return {"number": {(one, 3000)}, "named": {(one, 3000), (two, 3001)}, "none": set()}


def test_slices_of_pods(at):
    """[sig-network] EndpointSlice should create Endpoints and EndpointSlices for Pods matching a Service"""

    def ready_slices(name):
        made = slices(at, name)  # a pod is listed as soon as it has an address
        is_ready = all(e["conditions"]["ready"] for s in made for e in s.get("endpoints") or ())
        return is_ready and addresses(made) == found[name] and made

    for name in (found := three(at)):
        made = at.api.wait(lambda name=name: ready_slices(name), 60, f"ready slices of {name}")
        assert {s["metadata"]["labels"][MANAGER] for s in made} == {"endpointslice-controller.k8s.io"}
        assert {e["targetRef"]["kind"] for s in made for e in s.get("endpoints") or ()} <= {"Pod"}
    before = names(slices(at, "named"))
    for name in before:
        at.delete("endpointslices", name)
    at.api.wait(lambda: addresses(slices(at, "named")) == found["named"], 60, "slices that were deleted")
    at.delete("pods", "p1")
    at.api.wait(
        lambda: not addresses(slices(at, "number")) and len(addresses(slices(at, "named"))) == 1,
        60,
        "slices without the pod",
    )
    at.delete("services", "named")
    at.api.wait(lambda: not slices(at, "named"), 90, "no slices")


def test_endpoints_of_pods(at):
    """[sig-network] EndpointsController should create Endpoints for Pods matching a Service"""
    for name, wanted in three(at).items():
        at.api.wait(
            lambda name=name, wanted=wanted: addresses([at.get("endpoints", name)]) == wanted,
            30,
            f"Endpoints of {name}",
        )


def test_slices_of_nothing(at):
    """[sig-network] EndpointSlice should create and delete EndpointSlices for a Service with a selector that matches
    no pods"""
    at.create("services", service(app="nothing"))
    (one,) = at.api.wait(lambda: slices(at), 30)
    assert not one.get("endpoints")
    assert one["metadata"]["labels"][MANAGER] == "endpointslice-controller.k8s.io"
    at.delete("services", "web")
    at.api.wait(lambda: not slices(at), 90)


def test_endpoints_of_nothing(at):
    """[sig-network] EndpointsController should create and delete Endpoints for a Service with a selector that
    matches no pods"""
    at.create("services", service(app="nothing"))
    assert not at.api.wait(lambda: at.get("endpoints", "web"), 30).get("subsets")
    at.delete("services", "web")
    at.api.wait(lambda: at.gone("endpoints", "web"), 60)


def test_mirroring(api, at):
    """[sig-network] EndpointSliceMirroring should mirror a custom Endpoints resource through create update and
    delete"""
    is_discovered(api, "discovery.k8s.io", "v1", "endpointslices")
    at.create("services", service(app=None))
    at.create(
        "endpoints",
        {"metadata": {"name": "web"}, "subsets": [{"addresses": [{"ip": "192.0.2.1"}], "ports": [{"port": 80}]}]},
    )
    made = at.api.wait(lambda: slices(at), 30, "a mirror")
    assert addresses(made) == {("192.0.2.1", 80)}
    assert made[0]["metadata"]["labels"][MANAGER] == "endpointslicemirroring-controller.k8s.io"
    at.update("endpoints", "web", lambda e: e["subsets"][0]["addresses"][0].update(ip="192.0.2.2"))
    at.api.wait(lambda: addresses(slices(at)) == {("192.0.2.2", 80)}, 30)
    at.delete("endpoints", "web")
    at.api.wait(lambda: not slices(at), 30)


def test_service_status(at):
    """[sig-network] Services should complete a service status lifecycle"""
    body = service(type="LoadBalancer", loadBalancerClass="example.com/none")
    body["metadata"]["labels"] = {"of": at.ns}
    at.create("services", body)
    assert names(Space(at.api).list("services", f"of={at.ns}")) == {"web"}
    assert not at.get("services", "web", "status").get("status", {}).get("loadBalancer")
    at.patch(
        "services",
        "web",
        {
            "metadata": {"annotations": {"patched": "yes"}},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
        },
        "status",
    )
    found = at.get("services", "web")
    assert (found["status"]["loadBalancer"]["ingress"][0]["ip"], found["metadata"]["annotations"]["patched"]) == (
        "192.0.2.1",
        "yes",
    )
    status_works(at, "services", "web")
    assert (
        at.patch("services", "web", {"metadata": {"labels": {"patched": "yes"}}})["metadata"]["labels"]["patched"]
        == "yes"
    )
    assert condition(at.get("services", "web"), "Patched")["status"] == "True"
    at.delete("services", "web")
    at.api.wait(lambda: at.gone("services", "web"), 30)


def test_service_collection(at):
    """[sig-network] Services should delete a collection of services"""
    for name in "abc":
        at.create(
            "services", {**service(name), "metadata": {"name": name, "labels": {"of": "two" if name < "c" else "one"}}}
        )
    assert len(at.list("services")) == 3
    at.delete("services", selector="of=two")
    at.api.wait(lambda: names(at.list("services")) == {"c"}, 30)


def test_service_found(api):
    """[sig-network] Services should find a service from listing all namespaces"""
    assert ("default", "kubernetes") in {
        (s["metadata"]["namespace"], s["metadata"]["name"]) for s in Space(api).list("services")
    }


def test_endpoints_latency(at):
    """[sig-network] Service endpoints latency should not be very high"""
    at.create("replicasets", workload("ReplicaSet"))
    at.ready("app=app", 1)
    took = []
    for i in range(100):
        start = time.monotonic()
        at.create("services", service(f"web-{i}"))
        while not addresses(slices(at, f"web-{i}")):
            assert time.monotonic() < start + 60
            time.sleep(0.02)
        took.append(time.monotonic() - start)
    took.sort()
    assert took[49] < 20, took
    assert took[89] < 50, took
