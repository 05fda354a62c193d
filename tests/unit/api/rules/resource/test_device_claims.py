"""Administrative access to devices needs a label on the namespace of the claim."""

from __future__ import annotations

CLAIMS = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims"
NAMESPACE = "/api/v1/namespaces/default"


def claim(**more):
    request = {"name": "gpu", "exactly": {"deviceClassName": "gpus", **more}}
    return {"metadata": {"name": "a"}, "spec": {"devices": {"requests": [request]}}}


async def test_a_request_for_admin_access_needs_the_label(site):
    code, refused = await site.ask("POST", CLAIMS, claim(adminAccess=True))
    assert (code, refused["details"]["causes"][0]["field"]) == (422, "spec.devices.requests[0].adminAccess")
    _, namespace = await site.ask("GET", NAMESPACE)
    namespace["metadata"]["labels"] = {"resource.kubernetes.io/admin-access": "true"}
    assert (await site.ask("PUT", NAMESPACE, namespace))[0] == 200
    assert (await site.ask("POST", CLAIMS, claim(adminAccess=True)))[0] == 201


async def test_an_allocation_with_admin_access_needs_the_label(site):
    _, made = await site.ask("POST", CLAIMS, claim())
    result = {"request": "gpu", "driver": "example.com", "pool": "first", "device": "gpu-0", "adminAccess": True}
    status = {"allocation": {"devices": {"results": [result]}}}
    code, refused = await site.ask("PUT", f"{CLAIMS}/a/status", {**made, "status": status})
    assert (code, "admin-access: true` label" in refused["message"]) == (422, True)
