"""Helpers that ``test_api_operations`` shares with other test files."""

import json

from tests.conformance.objects import update
from tests.conformance.support import Watching, unique

CONDITION = {
    "type": "Tried",
    "status": "True",
    "reason": "Conformance",
    "message": "set by a test",
    "lastTransitionTime": "2024-01-02T03:04:05Z",
}


def found_in_discovery(api, group, version, *resources):
    groups = {g["name"]: g for g in api.ok("GET", "/apis")["groups"]}
    assert version in [v["version"] for v in groups[group]["versions"]], f"/apis: {group} without {version}"
    served = {r["name"] for r in api.ok("GET", f"/apis/{group}/{version}")["resources"]}
    assert set(resources) <= served, f"{group}/{version} lacks {set(resources) - served}"
    status, answer = api.request("GET", f"/apis/{group}", raw=True)
    assert status == 200, f"GET /apis/{group}: {status}"
    assert version in [v["version"] for v in json.loads(answer)["versions"]]


def condition_works(api, one, part, kind, *, is_final):
    """Add a condition with a patch of a subresource, and update its message unless it may not change any more."""
    before = api.ok("GET", f"{one}/{part}").get("status", {}).get("conditions", [])
    patch = {"status": {"conditions": [*before, CONDITION | {"type": kind}]}}
    api.ok("PATCH", f"{one}/{part}", patch, content="application/merge-patch+json")
    message = CONDITION["message"] if is_final else "updated"

    def change(found):
        (added,) = (c for c in found["status"]["conditions"] if c["type"] == kind)
        added["message"] = message

    update(api, f"{one}/{part}", change)
    assert message in [c["message"] for c in api.ok("GET", one)["status"]["conditions"]]


def operations(api, group, version, plural, kind, spec, ns=None, subresources=(), condition="Tried"):
    """Run all verbs on a kind. Read, patch and update a condition through each of the ``subresources``."""
    label = unique("label")
    path = f"/apis/{group}/{version}" + (f"/namespaces/{ns}" if ns else "") + f"/{plural}"

    def new():
        return {
            "apiVersion": f"{group}/{version}",
            "kind": kind,
            "metadata": {"name": unique("conf"), "labels": {"conf": label}},
            "spec": spec,
        }

    start = api.ok("GET", f"{path}?labelSelector=conf%3D{label}")
    assert start["items"] == []
    assert start["kind"] == f"{kind}List"
    watching = Watching(
        api, f"{path}?watch=1&labelSelector=conf%3D{label}&resourceVersion={start['metadata']['resourceVersion']}"
    )
    made = api.ok("POST", path, new())
    one = f"{path}/{made['metadata']['name']}"
    assert api.ok("GET", one)["metadata"]["uid"] == made["metadata"]["uid"]
    assert [o["metadata"]["name"] for o in api.ok("GET", f"{path}?labelSelector=conf%3D{label}")["items"]] == [
        made["metadata"]["name"]
    ]
    assert made["metadata"]["name"] in [
        o["metadata"]["name"] for o in api.ok("GET", f"/apis/{group}/{version}/{plural}")["items"]
    ]

    patched = api.ok(
        "PATCH", one, {"metadata": {"annotations": {"patched": "yes"}}}, content="application/merge-patch+json"
    )
    assert patched["metadata"]["annotations"]["patched"] == "yes"
    updated = update(api, one, lambda found: found["metadata"]["annotations"].update(updated="yes"))
    assert updated["metadata"]["annotations"].items() >= {"patched": "yes", "updated": "yes"}.items()
    watching.wait("ADDED")
    watching.wait("MODIFIED", lambda o: o["metadata"].get("annotations", {}).get("updated") == "yes")

    for part in subresources:
        condition_works(api, one, part, "Approved" if part == "approval" else condition, is_final=condition == "Denied")

    api.ok("DELETE", one)
    api.wait(lambda: api.request("GET", one)[0] == 404, 20, f"{one} gone")
    watching.wait("DELETED")
    watching.ended = True
    for _ in range(2):
        api.ok("POST", path, new())
    assert len(api.ok("GET", f"{path}?labelSelector=conf%3D{label}")["items"]) == 2
    api.ok("DELETE", f"{path}?labelSelector=conf%3D{label}")
    api.wait(lambda: api.ok("GET", f"{path}?labelSelector=conf%3D{label}")["items"] == [], 20, f"{path} emptied")
    found_in_discovery(api, group, version, plural, *(f"{plural}/{s}" for s in subresources))
