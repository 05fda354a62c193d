"""The API of nodes and of the kinds that pods refer to."""

from tests.conformance.node_objects_support import MERGE, discovered, lifecycle
from tests.conformance.objects import update
from tests.conformance.pods import gone, look, named, place
from tests.conformance.support import pod, unique

DEVICES = {"devices": {"requests": [{"name": "one", "exactly": {"deviceClassName": "example.com"}}]}}
DRA = "[sig-node] CRUD Tests resource.k8s.io/v1"


@named(
    "kind, path, fields",
    {
        "[sig-node] RuntimeClass should support RuntimeClasses API operations": (
            "RuntimeClass",
            "/apis/node.k8s.io/v1/runtimeclasses",
            {"handler": "conformance"},
        ),
        f"{DRA} DeviceClass": (
            "DeviceClass",
            "/apis/resource.k8s.io/v1/deviceclasses",
            {"spec": {"selectors": [{"cel": {"expression": "device.driver == 'example.com'"}}]}},
        ),
        f"{DRA} DeviceTaintRule": (
            "DeviceTaintRule",
            "/apis/resource.k8s.io/v1/devicetaintrules",
            {
                "spec": {
                    "deviceSelector": {"driver": "example.com"},
                    "taint": {"key": "example.com/taint", "effect": "NoSchedule"},
                }
            },
        ),
        f"{DRA} ResourceClaim": (
            "ResourceClaim",
            "/apis/resource.k8s.io/v1/namespaces/{ns}/resourceclaims",
            {"spec": DEVICES},
        ),
        f"{DRA} ResourceClaimTemplate": (
            "ResourceClaimTemplate",
            "/apis/resource.k8s.io/v1/namespaces/{ns}/resourceclaimtemplates",
            {"spec": {"spec": DEVICES}},
        ),
        f"{DRA} ResourceSlice": (
            "ResourceSlice",
            "/apis/resource.k8s.io/v1/resourceslices",
            {
                "spec": {
                    "driver": "example.com",
                    "nodeName": "none",
                    "pool": {"name": "none", "generation": 1, "resourceSliceCount": 1},
                    "devices": [{"name": "one"}],
                }
            },
        ),
    },
)
def test_whole_api(api, ns, kind, path, fields):
    """All verbs work on the kind."""
    lifecycle(api, path.format(ns=ns), kind, **fields)
    if kind == "RuntimeClass":
        discovered(api, path)


@named(
    "kind",
    {
        "[sig-node] ConfigMap should fail to create ConfigMap with empty key": "ConfigMap",
        "[sig-node] Secrets should fail to create secret due to empty secret key": "Secret",
    },
)
def test_empty_key(api, ns, kind):
    """An empty key is refused."""
    path = f"/api/v1/namespaces/{ns}/{kind.lower()}s"
    status, answer = api.request("POST", path, {"metadata": {"name": "one"}, "data": {"": "dmFsdWU="}})
    assert status == 422, (status, answer)
    assert answer["reason"] == "Invalid", (status, answer)
    assert gone(api, f"{path}/one")


@named(
    "kind, old, new",
    {
        "[sig-node] ConfigMap should run through a ConfigMap lifecycle": ("ConfigMap", "old", "new"),
        "[sig-node] Secrets should patch a secret": ("Secret", "b2xk", "bmV3"),
    },
)
def test_patched_and_deleted_by_label(api, ns, kind, old, new):
    """[sig-node] ConfigMaps and Secrets are patched, found by label in all namespaces, and deleted as a collection"""
    label, everywhere = unique("static"), f"/api/v1/{kind.lower()}s"
    path = f"/api/v1/namespaces/{ns}/{kind.lower()}s"
    api.ok("POST", path, {"metadata": {"name": "one", "labels": {"static": label}}, "data": {"key": old}})
    assert api.ok("GET", f"{path}/one")["data"] == {"key": old}
    api.ok(
        "PATCH",
        f"{path}/one",
        {"metadata": {"labels": {"state": "patched"}}, "data": {"key": new}},
        content="application/strategic-merge-patch+json",
    )
    read = api.ok("GET", f"{path}/one")
    assert (read["data"], read["metadata"]["labels"]) == ({"key": new}, {"static": label, "state": "patched"})
    (found,) = api.ok("GET", f"{everywhere}?labelSelector=static%3D{label},state%3Dpatched")["items"]
    assert (found["metadata"]["namespace"], found["metadata"]["name"], found["data"]) == (ns, "one", {"key": new})
    api.ok("DELETE", f"{path}?labelSelector=static%3D{label}")
    assert not api.ok("GET", f"{everywhere}?labelSelector=static%3D{label}")["items"]


def test_configmap_update(api, ns):
    """[sig-node] ConfigMap should update ConfigMap successfully"""
    path = f"/api/v1/namespaces/{ns}/configmaps"
    made = api.ok("POST", path, {"metadata": {"name": "one"}, "data": {"a": "1", "b": "2"}})
    api.ok("PUT", f"{path}/one", {**made, "data": {"data": "value"}})
    assert api.ok("GET", f"{path}/one")["data"] == {"data": "value"}


def test_lease(api, ns):
    """[sig-node] Lease lease API should be available"""
    path, stamp = f"/apis/coordination.k8s.io/v1/namespaces/{ns}/leases", "2024-01-02T03:04:05.678901Z"
    spec = {
        "holderIdentity": "a",
        "leaseDurationSeconds": 30,
        "acquireTime": stamp,
        "renewTime": stamp,
        "leaseTransitions": 0,
    }
    made = api.ok("POST", path, {"metadata": {"name": "one"}, "spec": spec})
    assert made["spec"] == api.ok("GET", f"{path}/one")["spec"] == spec
    spec = {
        "holderIdentity": "b",
        "leaseDurationSeconds": 60,
        "acquireTime": stamp.replace("05", "06"),
        "renewTime": stamp.replace("05", "07"),
        "leaseTransitions": 1,
    }
    api.ok("PUT", f"{path}/one", {**made, "spec": spec})
    assert api.ok("GET", f"{path}/one")["spec"] == spec
    api.ok("PATCH", f"{path}/one", {"spec": {"leaseDurationSeconds": 61, "holderIdentity": None}}, content=MERGE)
    del spec["holderIdentity"]
    assert api.ok("GET", f"{path}/one")["spec"] == {**spec, "leaseDurationSeconds": 61}
    api.ok("POST", path, {"metadata": {"name": "two", "labels": {"deletecollection": "yes"}}, "spec": spec})
    assert [item["metadata"]["name"] for item in api.ok("GET", path)["items"]] == ["one", "two"]
    api.ok("DELETE", f"{path}?labelSelector=deletecollection%3Dyes")
    assert [item["metadata"]["name"] for item in api.ok("GET", path)["items"]] == ["one"]
    api.ok("DELETE", f"{path}/one")
    assert gone(api, f"{path}/one")


def template(name, **labels):
    return {
        "metadata": {"name": name, "labels": labels},
        "template": {"metadata": {"labels": {"app": "one"}}, "spec": {"containers": [{"name": "c", "image": "none"}]}},
    }


def test_podtemplates_collection(api, ns):
    """[sig-node] PodTemplates should delete a collection of pod templates"""
    path = f"/api/v1/namespaces/{ns}/podtemplates"
    for name, group in ("a", "go"), ("b", "go"), ("c", "stay"):
        api.ok("POST", path, template(name, group=group))
    assert len(api.ok("GET", f"{path}?labelSelector=group%3Dgo")["items"]) == 2
    api.ok("DELETE", f"{path}?labelSelector=group%3Dgo")
    assert [item["metadata"]["name"] for item in api.ok("GET", path)["items"]] == ["c"]


def test_podtemplate_replaced(api, ns):
    """[sig-node] PodTemplates should replace a pod template"""
    path = f"/api/v1/namespaces/{ns}/podtemplates"
    made = api.ok("POST", path, template("one"))
    made["metadata"]["annotations"] = {"updated": "yes"}
    assert api.ok("PUT", f"{path}/one", made)["metadata"]["annotations"] == {"updated": "yes"}
    assert api.ok("GET", f"{path}/one")["metadata"]["annotations"] == {"updated": "yes"}


def test_podtemplate_lifecycle(api, ns):
    """[sig-node] PodTemplates should run the lifecycle of PodTemplates"""
    path, label = f"/api/v1/namespaces/{ns}/podtemplates", unique("static")
    api.ok("POST", path, template("one", static=label))
    api.ok(
        "PATCH",
        f"{path}/one",
        {
            "metadata": {"labels": {"state": "patched"}},
            "template": {"spec": {"containers": [{"name": "c", "image": "other"}]}},
        },
        content="application/strategic-merge-patch+json",
    )
    read = api.ok("GET", f"{path}/one")
    assert (read["metadata"]["labels"], read["template"]["spec"]["containers"][0]["image"]) == (
        {"static": label, "state": "patched"},
        "other",
    )
    (found,) = api.ok("GET", f"/api/v1/podtemplates?labelSelector=static%3D{label},state%3Dpatched")["items"]
    assert found["metadata"]["uid"] == read["metadata"]["uid"]
    api.ok("DELETE", f"{path}/one")
    assert not api.ok("GET", f"/api/v1/podtemplates?labelSelector=static%3D{label}")["items"]


def test_node_lifecycle(api):
    """[sig-node] Node Lifecycle should run through the lifecycle of a node"""
    name = unique("conf-node")
    one, chosen = f"/api/v1/nodes/{name}", f"/api/v1/nodes?labelSelector=conformance%3D{name}"
    try:
        api.ok(
            "POST",
            "/api/v1/nodes",
            {
                "metadata": {"name": name},
                "spec": {"unschedulable": True, "taints": [{"key": "conformance", "effect": "NoSchedule"}]},
            },
        )
        assert api.ok("GET", one)["metadata"]["name"] == name
        assert (
            api.ok("PATCH", one, {"metadata": {"labels": {"conformance": name}}}, content=MERGE)["metadata"]["labels"][
                "conformance"
            ]
            == name
        )
        (found,) = api.ok("GET", chosen)["items"]
        assert found["metadata"]["name"] == name
        # A controller assigns podCIDR at any moment. A write without resourceVersion would then try to remove it.
        updated = update(api, one, lambda node: node["metadata"]["labels"].update(updated="yes"))
        assert updated["metadata"]["labels"]["updated"] == "yes"
        assert api.ok("GET", one)["metadata"]["labels"]["updated"] == "yes"
    finally:
        api.ok("DELETE", one)
    api.wait(lambda: gone(api, one), 20, "deleted")
    assert not api.ok("GET", chosen)["items"]


def runtime_class(api, ns, **fields):
    """Return a pod whose RuntimeClass is named like the namespace. With ``fields``, also create the class."""
    if fields:
        api.apply({"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": ns}, **fields})
    return pod("one", runtimeClassName=ns)


@named(
    "existed",
    {
        "[sig-node] RuntimeClass should reject a Pod requesting a deleted RuntimeClass": True,
        "[sig-node] RuntimeClass should reject a Pod requesting a non-existent RuntimeClass": False,
    },
)
def test_missing_runtime_class(api, ns, existed):
    """A pod of a RuntimeClass that is not there is refused."""
    body = runtime_class(api, ns, **({"handler": "runc"} if existed else {}))
    if existed:
        api.kubectl("delete", "runtimeclass", ns)
        api.wait(lambda: gone(api, f"/apis/node.k8s.io/v1/runtimeclasses/{ns}"), 20, "deleted")
    status, answer = api.request("POST", f"/api/v1/namespaces/{ns}/pods", body)
    assert (status, answer["reason"]) == (403, "Forbidden"), answer
    assert ns in answer["message"], answer


@named(
    "overhead",
    {
        "[sig-node] RuntimeClass should schedule a Pod requesting a RuntimeClass and initialize its Overhead": {
            "cpu": "10m",
            "memory": "1Mi",
        },
        "[sig-node] RuntimeClass should schedule a Pod requesting a RuntimeClass without PodOverhead": None,
    },
)
def test_runtime_class(api, ns, overhead):
    """A pod of a RuntimeClass is scheduled, with its overhead."""
    body = runtime_class(api, ns, handler="runc", **({"overhead": {"podFixed": overhead}} if overhead else {}))
    try:
        place(api, ns, body)
        placed = api.wait(lambda: (found := look(api, ns, "one"))["spec"].get("nodeName") and found, 30, "scheduled")
        assert placed["spec"].get("overhead") == overhead
    finally:
        api.kubectl("delete", "runtimeclass", ns)
