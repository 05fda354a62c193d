"""Deletions and evictions honour the client's options: dry run, preconditions, and the propagation to dependents."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from controlplane.api.extensions.admission_match import Webhook
from controlplane.pb.k8s.meta_v1_pb2 import DeleteOptions
from controlplane.pb.k8s.policy_v1_pb2 import Eviction
from controlplane.rest.bodies import PROTOBUF
from tests.unit.api.admission.admission_support import YES, Hooks, rule
from tests.unit.api.support import pod
from tests.unit.kube.encoding.envelope_support import envelope
from tests.unit.rest.server_support import DEPLOYMENTS, MAPS, WEB, Site, config_map
from tests.unit.rest.stored_kinds_support import JOB, JOBS

PODS = "/api/v1/namespaces/default/pods"


async def evict(site: Site, **options: Any) -> tuple[int, Any]:
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}, "deleteOptions": options}
    return await site.ask("POST", f"{PODS}/p/eviction", body)


@pytest.mark.quick
async def test_an_eviction_without_effect_leaves_the_pod(site: Site) -> None:
    """Regression: ``kubectl drain --dry-run=server`` evicted every pod of the node."""
    made = await site.cluster.create(pod("p", node="n"))
    assert (await evict(site, dryRun=["All"]))[0] == 201
    status, refused = await evict(site, preconditions={"uid": "another"})
    assert (status, refused["reason"]) == (409, "Conflict")
    status, refused = await evict(site, preconditions={"resourceVersion": "1"})
    assert (status, refused["reason"]) == (409, "Conflict")
    assert (await site.cluster.get("pods", "p")) == made
    assert (await evict(site, preconditions={"uid": made.metadata.uid}, gracePeriodSeconds=3))[0] == 201
    assert (await site.cluster.get("pods", "p")).metadata.deletionGracePeriodSeconds == 3


@pytest.mark.quick
async def test_an_eviction_in_protobuf_counts_whole(site: Site) -> None:
    made = await site.cluster.create(pod("p", node="n"))
    asked = Eviction(deleteOptions=DeleteOptions(dryRun=["All"]))
    asked.metadata.name = "p"
    body = envelope("policy/v1", "Eviction", asked.SerializeToString())
    assert (await site.ask("POST", f"{PODS}/p/eviction", body, PROTOBUF))[0] == 201
    assert (await site.cluster.get("pods", "p")) == made


@pytest.mark.quick
@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ({"metadata": {"name": "other"}}, "name in URL"),
        ({"metadata": 1}, "not a valid Eviction"),
        ({"deleteOptions": [1]}, "deleteOptions: must be a mapping"),
        ({"deleteOptions": {"gracePeriodSeconds": "soon"}}, "gracePeriodSeconds"),
    ],
)
async def test_an_eviction_that_cannot_be_read_is_refused(site: Site, body: Any, expected: str) -> None:
    await site.cluster.create(pod("p"))
    status, refused = await site.ask("POST", f"{PODS}/p/eviction", body)
    assert (status, refused["reason"]) == (400, "BadRequest")
    assert expected in refused["message"]
    assert not (await site.cluster.get("pods", "p")).metadata.HasField("deletionTimestamp")


@pytest.mark.quick
@pytest.mark.parametrize(
    ("query", "body", "finalizers"),
    [
        ("", None, ["orphan"]),
        ("", {"propagationPolicy": "Foreground"}, ["foregroundDeletion"]),
        ("?propagationPolicy=Foreground", None, ["foregroundDeletion"]),
        ("?propagationPolicy=Foreground", {"propagationPolicy": "Orphan"}, ["orphan"]),
        ("", {"propagationPolicy": "Background"}, None),
        ("", {"orphanDependents": False}, None),
    ],
)
async def test_a_job_leaves_its_pods_unless_the_client_says_otherwise(
    site: Site, query: str, body: Any, finalizers: list[str] | None
) -> None:
    await site.ask("POST", JOBS, JOB)
    assert (await site.ask("DELETE", f"{JOBS}/once{query}", body))[0] == 200
    status, left = await site.ask("GET", f"{JOBS}/once")
    assert (status == 200, left["metadata"].get("finalizers")) == (finalizers is not None, finalizers)


@pytest.mark.quick
async def test_a_second_deletion_keeps_the_policy_of_the_first(site: Site) -> None:
    await site.ask("POST", JOBS, JOB)
    await site.ask("DELETE", f"{JOBS}/once", {"propagationPolicy": "Foreground"})
    _, left = await site.ask("DELETE", f"{JOBS}/once")
    assert left["metadata"]["finalizers"] == ["foregroundDeletion"]


async def test_dependents_are_orphaned_when_the_client_says_it_the_old_way(site: Site) -> None:
    for number, (query, body) in enumerate([("", {"orphanDependents": True}), ("?orphanDependents=true", None)]):
        name = f"web-{number}"
        await site.ask("POST", DEPLOYMENTS, {**WEB, "metadata": {"name": name}})
        _, left = await site.ask("DELETE", f"{DEPLOYMENTS}/{name}{query}", body)
        assert left["metadata"]["finalizers"] == ["orphan"]


@pytest.mark.quick
async def test_a_collection_of_jobs_leaves_their_pods_too(site: Site) -> None:
    await site.ask("POST", JOBS, JOB)
    await site.ask("DELETE", JOBS)
    _, left = await site.ask("GET", JOBS)
    assert [one["metadata"]["finalizers"] for one in left["items"]] == [["orphan"]]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("options", "field"),
    [
        ({"propagationPolicy": "Sideways"}, "propagationPolicy"),
        ({"propagationPolicy": "Orphan", "orphanDependents": True}, "propagationPolicy"),
        ({"dryRun": ["Some"]}, "dryRun"),
    ],
)
async def test_options_that_make_no_sense_delete_nothing(site: Site, options: Any, field: str) -> None:
    await site.ask("POST", MAPS, config_map("x"))
    status, refused = await site.ask("DELETE", f"{MAPS}/x", options)
    assert (status, refused["reason"], refused["details"]["causes"][0]["field"]) == (422, "Invalid", field)
    assert (await site.ask("GET", f"{MAPS}/x"))[0] == 200


async def test_a_collection_may_take_longer_than_one_deletion(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: webhook calls failed when the whole collection had taken 34 s."""
    clock, admission = site.cluster.clock, site.cluster.api.admission
    monkeypatch.setattr(site.api, "_clock", clock)
    hooks = Hooks(admission)
    hooks.add("slow", lambda _: YES, rule("configmaps", operations="DELETE"))

    async def call_slowly(webhook: Webhook, body: bytes) -> bytes:
        clock.advance(20)
        await asyncio.sleep(0)
        return await hooks._call(webhook, body)

    admission.connect(call_slowly)
    for name in "abc":
        assert (await site.ask("POST", MAPS, config_map(name)))[0] == 201
    assert (await site.ask("DELETE", MAPS))[0] == 200
    assert hooks.names == ["slow"] * 3


@pytest.mark.parametrize("is_repeated", [False, True])
async def test_a_deletion_that_removes_the_last_finalizer_returns_the_stored_object(
    site: Site, is_repeated: bool
) -> None:
    accounts = "/api/v1/namespaces/default/serviceaccounts"
    _, stored = await site.ask("POST", accounts, {"metadata": {"name": "a", "finalizers": ["foregroundDeletion"]}})
    if is_repeated:
        _, stored = await site.ask("DELETE", f"{accounts}/a")
    status, answer = await site.ask("DELETE", f"{accounts}/a", {"propagationPolicy": "Background"})
    assert int(answer["metadata"].pop("resourceVersion")) > int(stored["metadata"].pop("resourceVersion"))
    assert (status, answer) == (200, stored)
    assert (await site.ask("GET", f"{accounts}/a"))[0] == 404


async def test_an_eviction_may_not_ask_to_ignore_read_errors_of_the_store(site: Site) -> None:
    made = await site.cluster.create(pod("p", node="n"))
    status, refused = await evict(site, ignoreStoreReadErrorWithClusterBreakingPotential=True)
    assert (status, refused["reason"]) == (422, "Invalid")
    assert await site.cluster.get("pods", "p") == made


@pytest.mark.quick
@pytest.mark.parametrize(
    ("query", "body", "status"),
    [
        ("?uid=another", None, 409),
        ("", {"preconditions": {"uid": ""}}, 409),
        ("", {"preconditions": {"resourceVersion": "0"}}, 409),
        ("", {"preconditions": {"resourceVersion": "1"}, "dryRun": ["All"]}, 409),
        ("?dryRun=All", {"propagationPolicy": "Background"}, 200),
        ("", {"kind": "ConfigMap"}, 400),
        ("", {"preconditions": ["uid"]}, 400),
    ],
)
async def test_no_form_of_a_precondition_or_a_dry_run_is_ignored(
    site: Site, query: str, body: Any, status: int
) -> None:
    await site.ask("POST", MAPS, config_map("x"))
    assert (await site.ask("DELETE", f"{MAPS}/x{query}", body))[0] == status
    assert (await site.ask("GET", f"{MAPS}/x"))[0] == 200


@pytest.mark.quick
async def test_an_eviction_that_names_another_namespace_leaves_the_pod(site: Site) -> None:
    made = await site.cluster.create(pod("p", node="n"))
    body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p", "namespace": "other"}}
    assert (await site.ask("POST", f"{PODS}/p/eviction", body))[0] == 400
    assert (await site.cluster.get("pods", "p")) == made
