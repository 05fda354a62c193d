"""Admission webhooks review the bindings of pods."""

from __future__ import annotations

import pytest

from controlplane.api.request import CONTROL_PLANE, Request
from controlplane.kube.errors import ApiError
from controlplane.kube.users import Attributes
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.admission.admission_support import YES, Hooks, no, patch, rule
from tests.unit.api.support import Cluster, pod


@pytest.fixture
async def hooks(cluster: Cluster) -> Hooks:
    for name in ("a", "b"):
        await cluster.create(pod(name))
    return Hooks(cluster.api.admission)


def bindings(**nodes: str) -> api_pb2.BindRequest:
    return api_pb2.BindRequest(
        bindings=[api_pb2.Binding(namespace="default", name=name, node_name=node) for name, node in nodes.items()]
    )


async def stored(cluster: Cluster, name: str):
    return (await cluster.api.get(api_pb2.GetRequest(resource="pods", namespace="default", name=name))).pod


async def test_a_denied_binding_does_not_stop_the_others_of_its_request(cluster: Cluster, hooks: Hooks) -> None:
    hooks.add("h", lambda asked: YES if asked["object"]["target"]["name"] == "n2" else no("no"), rule("pods/binding"))
    denied, bound = (await cluster.api.bind(bindings(a="n1", b="n2"))).results
    assert (denied.bound, denied.reason, bound.bound) == (False, "Forbidden", True)
    assert [(await stored(cluster, name)).spec.nodeName for name in ("a", "b")] == ["", "n2"]
    _, asked = hooks.asked[0]
    assert (asked["operation"], asked["subResource"], asked["kind"]["kind"]) == ("CREATE", "binding", "Binding")


async def test_the_collection_of_bindings_is_reviewed_under_its_own_name(cluster: Cluster, hooks: Hooks) -> None:
    hooks.add("h", lambda _: no("not there"), rule("bindings"))
    origin = Request(cluster.clock, Attributes("create", resource="bindings"))
    origin.caller = CONTROL_PLANE
    with pytest.raises(ApiError, match="not there"):
        await cluster.api.bind(bindings(a="n1"), origin)


async def test_validating_webhooks_and_the_pod_get_the_patched_binding(cluster: Cluster, hooks: Hooks) -> None:
    changes = patch(("add", "/metadata/annotations", {"rack": "7"}), ("replace", "/target/name", "n2"))
    hooks.add("changes", lambda _: changes, rule("pods/binding"), mutates=True)
    hooks.add("checks", lambda _: YES, rule("pods/binding"))
    await cluster.api.bind(bindings(a="n1"))
    bound = await stored(cluster, "a")
    assert (bound.spec.nodeName, bound.metadata.annotations["rack"]) == ("n2", "7")
    assert hooks.asked[1][1]["object"]["target"]["name"] == "n2"


@pytest.mark.parametrize("change", [("replace", "/metadata", 3), ("remove", "/target"), ("replace", "", [])])
async def test_a_patch_that_breaks_the_binding_binds_nothing(cluster: Cluster, hooks: Hooks, change) -> None:
    hooks.add("h", lambda _: patch(change), rule("pods/binding"), mutates=True)
    with pytest.raises(ApiError):
        await cluster.api.bind(bindings(a="n1"))
    assert not (await stored(cluster, "a")).spec.nodeName
