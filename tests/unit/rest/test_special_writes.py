"""Subresources that change one part of an object, as schedulers and ``kubectl certificate approve`` use them."""

from __future__ import annotations

import base64
from typing import Any

import pytest

from controlplane.kube.encoding.jsonpb import time_text
from tests.unit.api.support import pod
from tests.unit.rest.server_support import Site
from tests.unit.rest.special_writes_support import PEM

PODS = "/api/v1/namespaces/default/pods"
REQUESTS = "/apis/certificates.k8s.io/v1/certificatesigningrequests"


async def bind(site: Site, node: str, **metadata: Any) -> tuple[int, Any]:
    target = {"apiVersion": "v1", "kind": "Node", "name": node}
    body = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "p", **metadata}, "target": target}
    return await site.ask("POST", f"{PODS}/p/binding", body)


async def test_a_custom_scheduler_binds_a_pod_once(site):
    assert (await bind(site, "n"))[0] == 404
    await site.cluster.create(pod("p"))
    assert (await bind(site, "n", uid="another"))[0] == 409
    assert (await bind(site, "n"))[0] == 201
    assert (await site.cluster.get("pods", "p")).spec.nodeName == "n"
    status, refused = await bind(site, "other")
    assert (status, refused["reason"]) == (409, "Conflict")
    assert "already assigned" in refused["message"]


async def test_a_binding_can_be_posted_to_its_collection(site):
    bindings = "/api/v1/namespaces/default/bindings"
    body = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n"}}
    await site.cluster.create(pod("p"))
    assert (await site.ask("POST", bindings, {**body, "metadata": {}}))[0] == 400
    assert (await site.ask("POST", bindings, body))[0] == 201
    assert (await site.cluster.get("pods", "p")).spec.nodeName == "n"
    assert (await site.ask("GET", bindings))[0] == 405


@pytest.mark.parametrize(
    "change", [{"target": {}}, {"target": 1}, {"metadata": {"name": "q"}}, {"target": {"kind": "X"}}]
)
async def test_a_binding_that_names_no_node_is_refused(site, change):
    body = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": "p"}, "target": {"name": "n"}, **change}
    assert (await site.ask("POST", f"{PODS}/p/binding", body))[0] == 400


async def test_an_approval_changes_the_conditions_alone(site):
    spec = {"signerName": "example.com/s", "request": base64.b64encode(PEM).decode(), "usages": ["client auth"]}
    made = {"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": "mary"}}
    _, request = await site.ask("POST", REQUESTS, {**made, "spec": spec})
    condition = {"type": "Approved", "status": "True", "reason": "KubectlApprove"}
    request["status"] = {"conditions": [condition], "certificate": "aGk="}
    status, approved = await site.ask("PUT", f"{REQUESTS}/mary/approval", request)
    assert status == 200
    assert [one["type"] for one in approved["status"]["conditions"]] == ["Approved"]
    assert "certificate" not in approved["status"]


async def test_an_approval_sets_the_times_that_a_condition_lacks(site):
    spec = {"signerName": "example.com/s", "request": base64.b64encode(PEM).decode(), "usages": ["client auth"]}
    made = {"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": {"name": "mary"}}
    await site.ask("POST", REQUESTS, {**made, "spec": spec})
    given = {"type": "Approved", "status": "True", "lastUpdateTime": "2020-01-01T00:00:00Z", "lastTransitionTime": None}
    now = time_text(site.cluster.clock.wall_ms() // 1000)

    async def approved(*conditions: dict[str, Any]) -> list[tuple[str, str]]:
        _, answer = await site.ask("PUT", f"{REQUESTS}/mary/approval", {**made, "status": {"conditions": conditions}})
        return [(one["lastUpdateTime"], one["lastTransitionTime"]) for one in answer["status"]["conditions"]]

    assert await approved(given) == [("2020-01-01T00:00:00Z", now)]
    site.cluster.clock.advance(60)
    later = time_text(site.cluster.clock.wall_ms() // 1000)
    failed = {"type": "Failed", "status": "True"}
    assert await approved({"type": "Approved", "status": "True"}, failed) == [(later, now), (later, later)]


async def test_a_namespace_that_waits_for_its_finalizers_is_let_go(site):
    namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "s"}}
    _, made = await site.ask("POST", "/api/v1/namespaces", {**namespace, "spec": {"finalizers": ["example.com/gone"]}})
    assert made["spec"]["finalizers"] == ["example.com/gone", "kubernetes"]
    await site.ask("DELETE", "/api/v1/namespaces/s")
    _, waiting = await site.ask("GET", "/api/v1/namespaces/s")
    waiting["spec"]["finalizers"] = []
    assert (await site.ask("PUT", "/api/v1/namespaces/s/finalize", waiting))[0] == 200
    assert (await site.ask("GET", "/api/v1/namespaces/s"))[0] == 404


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
async def test_an_approval_may_annotate_the_request(site, method):
    spec = {"signerName": "example.com/s", "request": base64.b64encode(PEM).decode(), "usages": ["client auth"]}
    await site.ask("POST", REQUESTS, {"metadata": {"name": "mary"}, "spec": spec})
    meta, status = (
        {"name": "mary", "annotations": {"by": "me"}},
        {"conditions": [{"type": "Approved", "status": "True"}]},
    )
    form = "application/json" if method == "PUT" else "application/merge-patch+json"
    _, approved = await site.ask(method, f"{REQUESTS}/mary/approval", {"metadata": meta, "status": status}, form)
    assert (approved["metadata"]["annotations"], approved["status"]["conditions"][0]["type"]) == (
        {"by": "me"},
        "Approved",
    )
