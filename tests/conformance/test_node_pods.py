"""Pods through their life: created, watched, changed, resized, read from and deleted."""

import asyncio
import ipaddress

import aiohttp
import pytest

from tests.conformance.pods import gone, look, named, place, reach, ready, run
from tests.conformance.support import IMAGE_NONROOT, PATIENCE, pod, unique

MERGE = "application/merge-patch+json"
STRATEGIC = "application/strategic-merge-patch+json"


def names(api, ns, label):
    return [
        one["metadata"]["name"]
        for one in api.ok("GET", f"/api/v1/namespaces/{ns}/pods?labelSelector=own%3D{label}")["items"]
    ]


def test_submitted_and_removed(api, ns):
    """[sig-node] Pods should be submitted and removed"""
    path = f"/api/v1/namespaces/{ns}/pods"
    chosen = f"{path}?labelSelector=own%3Dyes"
    since = api.ok("GET", chosen)["metadata"]["resourceVersion"]
    place(api, ns, pod("one", "sleep infinity", labels={"own": "yes"}))
    assert names(api, ns, "yes") == ["one"]
    ready(api, ns, "one")
    api.ok("DELETE", f"{path}/one")
    events = api.watch(f"{chosen}&watch=1&resourceVersion={since}", 60, until=lambda event, _: event == "DELETED")
    assert events[0][0] == "ADDED", [event for event, _ in events]
    assert events[-1][0] == "DELETED", [event for event, _ in events]
    assert any(
        found["status"].get("phase") == "Running" and "deletionTimestamp" not in found["metadata"]
        for _, found in events
    )
    assert events[-1][1]["metadata"]["deletionTimestamp"]
    assert names(api, ns, "yes") == []


def test_updated(api, ns):
    """[sig-node] Pods should be updated"""
    place(api, ns, pod("one", "sleep infinity", labels={"own": "old"}))
    ready(api, ns, "one")
    assert names(api, ns, "old") == ["one"]
    found = look(api, ns, "one")
    found["metadata"]["labels"]["own"] = "new"
    found["metadata"].pop("resourceVersion")
    api.ok("PUT", f"/api/v1/namespaces/{ns}/pods/one", found)
    assert (names(api, ns, "old"), names(api, ns, "new")) == ([], ["one"])


def test_collection(api, ns):
    """[sig-node] Pods should delete a collection of pods"""
    for one in "abc":
        place(api, ns, pod(one, "sleep infinity", labels={"own": "stay" if one == "c" else "go"}))
    assert names(api, ns, "go") == ["a", "b"]
    api.ok("DELETE", f"/api/v1/namespaces/{ns}/pods?labelSelector=own%3Dgo")
    api.wait(lambda: names(api, ns, "go") == [], 60, "deleted")
    assert names(api, ns, "stay") == ["c"]


def test_deadline(api, ns):
    """[sig-node] Pods should allow activeDeadlineSeconds to be updated"""
    place(api, ns, pod("one", "sleep infinity", labels={"own": "yes"}))
    ready(api, ns, "one")
    assert names(api, ns, "yes") == ["one"]
    found = api.ok("PATCH", f"/api/v1/namespaces/{ns}/pods/one", {"spec": {"activeDeadlineSeconds": 5}}, content=MERGE)
    assert found["spec"]["activeDeadlineSeconds"] == 5
    assert reach(api, ns, "one", "Failed")["status"]["reason"] == "DeadlineExceeded"


def test_host_ip(api, ns):
    """[sig-node] Pods should get a host IP"""
    place(api, ns, pod("one", "sleep infinity"))
    status = ready(api, ns, "one")["status"]
    assert ipaddress.ip_address(status["hostIP"])
    assert status["hostIPs"][0] == {"ip": status["hostIP"]}


def test_status_patched(api, ns):
    """[sig-node] Pods should patch a pod status"""
    place(api, ns, pod("one", "sleep infinity"))
    ready(api, ns, "one")
    new = {"message": "Patched by a test", "reason": "Test"}
    answer = api.ok("PATCH", f"/api/v1/namespaces/{ns}/pods/one/status", {"status": new}, content=STRATEGIC)
    assert new.items() <= answer["status"].items(), answer["status"]


def test_whole_life(api, ns):
    """[sig-node] Pods should run through the lifecycle of Pods and PodStatus"""
    path = f"/api/v1/namespaces/{ns}/pods"
    place(api, ns, pod("one", "sleep infinity", labels={"own": "yes"}))
    ready(api, ns, "one")
    api.ok(
        "PATCH",
        f"{path}/one",
        {
            "metadata": {"labels": {"state": "patched"}},
            "spec": {"terminationGracePeriodSeconds": 1, "containers": [{"name": "c", "image": IMAGE_NONROOT}]},
        },
        content=STRATEGIC,
    )
    found = look(api, ns, "one")
    assert (found["metadata"]["labels"], found["spec"]["containers"][0]["image"]) == (
        {"own": "yes", "state": "patched"},
        IMAGE_NONROOT,
    )

    def replaced():  # the node writes to it too
        now = api.ok("GET", f"{path}/one/status")
        now["status"]["conditions"] = [
            {**one, "status": "False"} if one["type"] == "Ready" else one for one in now["status"]["conditions"]
        ]
        status, answer = api.request("PUT", f"{path}/one/status", now)
        return status == 200 and answer

    answer = api.wait(replaced, 20, "status replaced")
    assert {one["type"]: one["status"] for one in answer["status"]["conditions"]}["Ready"] == "False"
    api.ok("DELETE", f"{path}?labelSelector=own%3Dyes")
    api.wait(lambda: gone(api, f"{path}/one"), 60, "deleted")


def connect(api, path, protocol):
    """Return the messages that a WebSocket receives until the server closes it."""

    async def receive():
        async with (
            asyncio.timeout(60 * PATIENCE),
            aiohttp.ClientSession() as session,
            session.ws_connect(api.server + path, ssl=api.tls, protocols=[protocol]) as socket,
        ):
            assert socket.protocol == protocol
            return [message.data async for message in socket if message.data]

    return asyncio.run(receive())


def test_exec_websocket(api, ns):
    """[sig-node] Pods should support remote command execution over websockets"""
    place(api, ns, pod("one", "sleep infinity"))
    ready(api, ns, "one")
    path = f"/api/v1/namespaces/{ns}/pods/one/exec?command=echo&command=remote+words&stdout=1&stderr=1&container=c"
    for protocol in ("channel.k8s.io", "v4.channel.k8s.io", "v5.channel.k8s.io"):
        parts = connect(api, path, protocol)
        assert b"".join(part[1:] for part in parts if part[0] == 1) == b"remote words\n", (protocol, parts)


def test_logs_websocket(api, ns):
    """[sig-node] Pods should support retrieving logs from the container over websockets"""
    run(api, ns, "echo one line; echo another")
    parts = connect(api, f"/api/v1/namespaces/{ns}/pods/one/log?container=c", "binary.k8s.io")
    assert b"".join(parts) == b"one line\nanother\n", parts


def test_quality_of_service(api, ns):
    """[sig-node] Pods Extended Pods Set QOS Class should be set on Pods with matching resource requests and limits
    for memory and cpu"""
    size = {"cpu": "10m", "memory": "32Mi"}
    place(api, ns, pod("one", "sleep infinity", container={"resources": {"requests": size, "limits": size}}))
    assert look(api, ns, "one")["status"]["qosClass"] == "Guaranteed"


def observed(api, ns, generation):
    """Wait until the pod has this generation, and its node has seen it."""

    def seen():
        found = look(api, ns, "one")
        assert (found["metadata"].get("generation"), found["status"].get("observedGeneration")) == (
            generation,
            generation,
        )
        return True

    api.wait(seen, 60, f"generation {generation}")


def test_generation_set(api, ns):
    """[sig-node] Pods Extended (pod generation) Pod Generation custom-set generation on new pods and graceful delete"""
    body = pod("one", "trap '' TERM; while :; do sleep 1; done", terminationGracePeriodSeconds=20)
    body["metadata"]["generation"] = 100
    place(api, ns, body)
    assert ready(api, ns, "one")["metadata"].get("generation") == 1
    api.ok("DELETE", f"/api/v1/namespaces/{ns}/pods/one")
    assert look(api, ns, "one")["metadata"]["generation"] == 2


def test_generation_counts(api, ns):
    """[sig-node] Pods Extended (pod generation) Pod Generation pod generation should start at 1 and increment per
    update"""
    path = f"/api/v1/namespaces/{ns}/pods/one"
    place(api, ns, pod("one", "sleep infinity"))
    ready(api, ns, "one")
    observed(api, ns, 1)
    tolerations = [*look(api, ns, "one")["spec"].get("tolerations", []), {"key": "a", "operator": "Exists"}]
    for generation, change in enumerate(
        (
            {"metadata": {"labels": {"new": "yes"}}},
            {"spec": {"activeDeadlineSeconds": 5000}},
            {"spec": {"tolerations": tolerations}},
            {"spec": {"containers": [{**look(api, ns, "one")["spec"]["containers"][0], "image": IMAGE_NONROOT}]}},
        ),
        1,
    ):
        api.ok("PATCH", path, change, content=MERGE)
        observed(api, ns, generation)


def test_generation_converges(api, ns):
    """[sig-node] Pods Extended (pod generation) Pod Generation issue 500 podspec updates and verify generation and
    observedGeneration eventually converge"""
    place(api, ns, pod("one", "sleep infinity", activeDeadlineSeconds=5000))
    ready(api, ns, "one")
    for left in range(4999, 4500, -1):
        api.ok("PATCH", f"/api/v1/namespaces/{ns}/pods/one", {"spec": {"activeDeadlineSeconds": left}}, content=MERGE)
    observed(api, ns, 500)


def sized(**containers):
    """Map each container's (CPU request, CPU limit, memory request, memory limit) to its resources."""

    def one(sizes):
        cpu, cpu_limit, memory, memory_limit = sizes
        return {
            kind: size
            for kind, values in (("requests", (cpu, memory)), ("limits", (cpu_limit, memory_limit)))
            if (size := {what: value for what, value in zip(("cpu", "memory"), values, strict=True) if value})
        }

    return {name: one(sizes) for name, sizes in containers.items()}


def body_of(sizes, **fields):
    body = pod("one", "sleep infinity", **fields)
    (only,) = body["spec"]["containers"]
    body["spec"]["containers"] = [{**only, "name": name, "resources": size} for name, size in sizes.items()]
    return body


def resized(api, ns, sizes):
    """Wait until the containers have these sizes in spec and status, without a restart."""

    def there():
        found = look(api, ns, "one")
        assert {one["name"]: one["resources"] for one in found["spec"]["containers"]} == sizes
        assert {one["name"]: one.get("resources", {}) for one in found["status"]["containerStatuses"]} == sizes, found[
            "status"
        ]
        assert not [one for one in found["status"]["conditions"] if one["type"].startswith("PodResize")]
        assert not any(one["restartCount"] for one in found["status"]["containerStatuses"])
        return found

    return api.wait(there, 60, "resized")


@named(
    "old, new",
    {
        "[sig-node] Pod InPlace Resize Container burstable pods - extended 6 containers - various operations "
        "performed (including adding limits and requests)": (
            sized(
                a=("20m", "", "", ""),
                b=("", "", "20Mi", ""),
                c=("20m", "", "20Mi", ""),
                d=("20m", "", "", ""),
                e=("", "", "20Mi", ""),
                f=("", "", "", ""),
            ),
            sized(
                a=("30m", "40m", "", ""),
                b=("", "", "30Mi", "40Mi"),
                c=("20m", "", "10Mi", ""),
                d=("10m", "", "20Mi", ""),
                e=("20m", "", "30Mi", ""),
                f=("10m", "20m", "10Mi", "40Mi"),
            ),
        ),
        "[sig-node] Pod InPlace Resize Container burstable pods - extended resize with equivalents": (
            sized(a=("2m", "10m", "", "")),
            sized(a=("1m", "5m", "", "")),
        ),
    },
)
def test_resized(api, ns, old, new):
    """Containers are given another size while they run."""
    place(api, ns, body_of(old))
    ready(api, ns, "one")
    change = {"spec": {"containers": [{"name": one, "resources": size} for one, size in new.items()]}}
    api.ok("PATCH", f"/api/v1/namespaces/{ns}/pods/one/resize", change, content=STRATEGIC)
    resized(api, ns, new)


def test_resize_replaced(api, ns):
    """[sig-node] Pod InPlace Resize Container resize pod via the replace endpoint"""
    path = f"/api/v1/namespaces/{ns}/pods/one"
    place(api, ns, body_of(sized(a=("10m", "20m", "20Mi", "40Mi"))))
    ready(api, ns, "one")
    new = sized(a=("20m", "30m", "20Mi", "40Mi"))

    def put():
        read = api.ok("GET", f"{path}/resize")
        read["spec"]["containers"][0]["resources"] = new["a"]
        return api.ok("PUT", f"{path}/resize", read)

    api.wait(put, 10, "replaced")
    resized(api, ns, new)
    assert api.ok("GET", f"{path}/resize") == look(api, ns, "one")


def test_pod_resources(api, ns):
    """[sig-node] Pod Level Resources should support pod-level resource limits and requests specification"""
    size = {"cpu": "100m", "memory": "100Mi"}
    body = body_of({"a": {}, "b": {}}, resources={"limits": size})
    place(api, ns, body)
    found = ready(api, ns, "one")
    assert found["spec"]["resources"] == {"limits": size, "requests": size}
    assert found["status"]["qosClass"] == "Guaranteed"


def test_pod_resources_resized(api, ns):
    """[sig-node] PLR Pod InPlace Resize burstable pod with pod-level resources resized"""
    old, new = (
        sized(whole=("20m", "40m", "40Mi", "80Mi"), a=("10m", "20m", "20Mi", "40Mi")),
        sized(whole=("30m", "60m", "50Mi", "90Mi"), a=("20m", "30m", "30Mi", "50Mi")),
    )
    place(api, ns, body_of({"a": old["a"]}, resources=old["whole"]))
    ready(api, ns, "one")
    api.ok(
        "PATCH",
        f"/api/v1/namespaces/{ns}/pods/one/resize",
        {"spec": {"resources": new["whole"], "containers": [{"name": "a", "resources": new["a"]}]}},
        content=STRATEGIC,
    )
    found = resized(api, ns, {"a": new["a"]})
    assert found["spec"]["resources"] == found["status"].get("resources") == new["whole"]


@pytest.fixture
def taint(api):
    """A function that adds or removes a NoExecute taint. The test's end removes the remaining taints."""
    key, nodes = unique("evict"), set()

    def change(node, on=True):
        nodes.add(node)
        api.kubectl("taint", "node", node, f"{key}=yes:NoExecute" if on else f"{key}-")
        if not on:
            nodes.remove(node)

    change.key = key
    yield change
    for node in nodes:
        api.kubectl("taint", "node", node, f"{key}-")
