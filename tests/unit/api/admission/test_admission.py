"""Which writes are sent to admission webhooks, in which order, and how their answers are applied.

The webhooks are functions here; ``tests/unit/replica/test_webhooks.py`` uses real ones."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from controlplane.api.admission import reviews as admission
from controlplane.api.admission.reviews import WebhookError
from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.request import CONTROL_PLANE
from controlplane.api.request import Request as RequestOrigin
from controlplane.api.service import add_services
from controlplane.base.errors import StatusError
from controlplane.kube.errors import AlreadyExistsError, ApiError, InvalidError, NotFoundError
from controlplane.kube.users import Attributes
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.transport.handlers import HandlerTable, LocalContext
from tests.unit.api.admission.admission_support import YES, Hooks, Request, Response, no, patch, rule
from tests.unit.api.extensions.custom_resources_support import definition, version
from tests.unit.api.support import Cluster, config_map, pod

ABSENT = {"key": "app", "operator": "DoesNotExist"}


@pytest.fixture
def hooks(cluster: Cluster) -> Hooks:
    return Hooks(cluster.api.admission)


# -- requests to webhooks ---------------------------------------------------------------------------------------------


async def test_a_webhook_gets_only_the_operations_and_resources_in_its_rules(cluster: Cluster, hooks: Hooks) -> None:
    hooks.add("a", lambda _: YES, rule("pods", operations="CREATE DELETE", group=""))
    await cluster.create(config_map("x"))
    made = await cluster.create(pod("p"))
    made.status.phase = "Running"
    await cluster.update_status(made)
    await cluster.patch("pods", "p", {"metadata": {"labels": {"a": "b"}}})
    await cluster.delete("pods", "p")
    (_, created), (_, deleted) = hooks.asked
    assert (created["operation"], created["oldObject"], created["object"]["metadata"]["name"]) == ("CREATE", None, "p")
    assert (deleted["operation"], deleted["object"]) == ("DELETE", None)
    assert deleted["oldObject"]["metadata"]["labels"] == {"a": "b"}


async def test_a_status_update_goes_only_to_webhooks_that_name_the_subresource(cluster: Cluster, hooks: Hooks) -> None:
    hooks.add("all", lambda _: YES, rule("*"))
    hooks.add("status", lambda _: YES, rule("pods/status"))
    made = await cluster.create(pod("p"))
    made.status.phase = "Running"
    await cluster.update_status(made)
    assert hooks.names == ["all", "status"]
    asked = hooks.asked[1][1]
    assert (asked["subResource"], asked["object"]["status"]["phase"]) == ("status", "Running")
    assert asked["oldObject"]["status"]["phase"] == "Pending"


async def test_webhooks_get_neither_internal_writes_nor_webhook_configurations(cluster: Cluster, hooks: Hooks) -> None:
    hooks.add("all", lambda _: no(), rule("*/*"))
    broken = {
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "x"},
    }
    await cluster.apply(broken)
    await cluster.delete("validatingwebhookconfigurations", "x", namespace="")
    await cluster.api.bootstrap()
    cluster.api = cluster.api.acting_as(is_reviewed=False)
    await cluster.create(pod("p"))
    assert not hooks.asked


async def test_selectors_choose_objects_and_namespaces(cluster: Cluster, hooks: Hooks) -> None:
    await cluster.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "in", "labels": {"team": "a"}}})
    team = {"matchLabels": {"team": "a"}}
    hooks.add("namespace", lambda _: YES, rule("configmaps", "namespaces"), namespaceSelector=team)
    expression = {"matchExpressions": [{"key": "app", "operator": "In", "values": ["web"]}]}
    hooks.add("object", lambda _: YES, objectSelector=expression)
    await cluster.create(config_map("x"))
    await cluster.create(config_map("x", namespace="in"))
    assert hooks.names == ["namespace"]
    labelled = config_map("y")
    labelled.metadata.labels["app"] = "web"
    await cluster.create(labelled)
    del labelled.metadata.labels["app"]
    await cluster.update(labelled)  # the old labels match, which is enough
    assert hooks.names == ["namespace", "object", "object"]
    await cluster.patch("namespaces", "in", {"metadata": {"labels": {"team": "b"}}})
    await cluster.delete("namespaces", "in", namespace="")
    assert len(hooks.asked) == 3, "a Namespace is judged by its own labels, as they are to be"


async def test_a_custom_resource_is_converted_to_the_version_that_the_rule_names(
    cluster: Cluster, hooks: Hooks
) -> None:
    await cluster.apply(definition(versions=[version(), version("v2", storage=False)]))
    stored = await cluster.get("customresourcedefinitions", "ships.sea.example.com", "")
    cluster.api.served_kinds.set_custom(kinds_of(stored))
    hooks.add("old", lambda _: patch(("add", "/spec/home", "Rome")), rule("ships", version="v1"), mutates=True)
    hooks.add("exact", lambda _: YES, rule("ships", version="v1"), matchPolicy="Exact")
    ship = {"apiVersion": "sea.example.com/v2", "kind": "Ship", "metadata": {"name": "a"}, "spec": {"crew": 3}}
    made = (await cluster.apply(ship)).object.unstructured
    assert hooks.names == ["old"]
    asked = hooks.asked[0][1]
    assert (asked["object"]["apiVersion"], asked["kind"]["version"]) == ("sea.example.com/v1", "v1")
    assert asked["requestKind"]["version"] == "v2"
    assert (made.api_version, json.loads(made.fields.text)["spec"]["home"]) == ("sea.example.com/v2", "Rome")


# -- answers of webhooks ----------------------------------------------------------------------------------------------


async def test_mutating_webhooks_run_first_in_order_and_validating_ones_see_the_final_object(
    cluster: Cluster, hooks: Hooks
) -> None:
    hooks.add("check", lambda _: YES)
    hooks.add("one", lambda _: patch(("add", "/data", {"one": "1"})), mutates=True)
    hooks.add("two", lambda _: patch(("add", "/data/two", "2")), mutates=True)
    made = await cluster.create(config_map("x"))
    assert hooks.names == ["one", "two", "check"]
    assert made.data == hooks.asked[-1][1]["object"]["data"] == {"one": "1", "two": "2"}
    assert made == await cluster.get("configmaps", "x")


async def test_a_webhook_is_called_again_if_another_changed_the_object_after_it(cluster: Cluster, hooks: Hooks) -> None:
    def stamp(request: Request) -> Response:
        return patch(("add", "/metadata/annotations", {"seen": ",".join(request["object"].get("data", {}))}))

    hooks.add("stamp", stamp, mutates=True, reinvocationPolicy="IfNeeded")
    hooks.add("never", lambda _: YES, mutates=True)
    hooks.add("add", lambda _: patch(("add", "/data", {"late": ""})), mutates=True, reinvocationPolicy="IfNeeded")
    made = await cluster.create(config_map("x"))
    assert hooks.names == ["stamp", "never", "add", "stamp", "add"]  # the second call of stamp is a change, too
    assert made.metadata.annotations["seen"] == "late"


async def test_a_webhook_may_complete_an_otherwise_invalid_object(cluster: Cluster, hooks: Hooks) -> None:
    """Operators use such webhooks to fill in required fields of their kinds."""
    hooks.add("image", lambda _: patch(("add", "/spec/containers/0/image", "host")), rule("pods"), mutates=True)
    bare = pod("p")
    bare.spec.containers[0].ClearField("image")
    made = await cluster.create(bare)
    assert made.spec.containers[0].image == "host"
    sidecar = {"name": "side", "image": "host", "command": ["sleep", "9"], "resources": {"limits": {"cpu": "1"}}}
    hooks.add("inject", lambda _: patch(("add", "/spec/containers/-", sidecar)), rule("pods"), mutates=True)
    made = await cluster.create(pod("q"))
    assert made.spec.containers[1].resources.requests["cpu"].string == "1", "defaults hold for what is injected"
    assert (made.status.phase, made.status.qosClass) == ("Pending", "Burstable")


async def test_a_runtime_class_that_a_webhook_sets_is_applied_to_the_pod(cluster: Cluster, hooks: Hooks) -> None:
    head = {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "kata"}}
    await cluster.apply({**head, "handler": "kata", "overhead": {"podFixed": {"memory": "160Mi"}}})
    hooks.add("isolate", lambda _: patch(("add", "/spec/runtimeClassName", "kata")), rule("pods"), mutates=True)
    assert (await cluster.create(pod("p"))).spec.overhead["memory"].string == "160Mi"


async def test_a_mutation_that_invalidates_the_object_or_changes_its_identity_is_refused(
    cluster: Cluster, hooks: Hooks
) -> None:
    changes: list[tuple[Any, ...]] = []
    hooks.add("bad", lambda _: patch(*changes), mutates=True)
    changes[:] = [("replace", "/metadata/name", "y")]
    with pytest.raises(InvalidError, match=r'metadata\.name: Invalid value: "y": field is immutable'):
        await cluster.create(config_map("x"))
    changes[:] = [("add", "/data", {"no key": "1"})]
    with pytest.raises(InvalidError, match="data"):
        await cluster.create(config_map("x"))
    changes[:] = [("replace", "/kind", "Secret")]
    with pytest.raises(ApiError, match='failed calling webhook "bad": its patch cannot be applied'):
        await cluster.create(config_map("x"))
    assert not await cluster.exists("configmaps", "x")
    changes[:] = [("add", "/metadata/generation", 7), ("add", "/metadata/creationTimestamp", "2001-01-01T00:00:00Z")]
    made = await cluster.create(config_map("x"))
    assert not made.metadata.generation
    assert made.metadata.creationTimestamp.seconds == cluster.clock.wall_ms() // 1000


async def test_a_denial_has_the_code_and_reason_that_the_webhook_gave(cluster: Cluster, hooks: Hooks) -> None:
    said = no("not you", code=418, reason="Teapot")
    hooks.add("guard", lambda _: said)
    with pytest.raises(ApiError, match=r'^admission webhook "guard" denied the request: not you$') as denied:
        await cluster.create(config_map("x"))
    assert (denied.value.http_code, denied.value.reason) == (418, "Teapot")
    said = {"allowed": False}
    with pytest.raises(ApiError, match="denied the request without explanation") as denied:
        await cluster.create(config_map("x"))
    assert denied.value.http_code == 400


async def test_a_deletion_that_is_denied_deletes_nothing(cluster: Cluster, hooks: Hooks) -> None:
    await cluster.create(config_map("x"))
    hooks.add("keep", lambda _: no("precious"), rule("configmaps", operations="DELETE"))
    with pytest.raises(ApiError, match="precious"):
        await cluster.delete("configmaps", "x")
    assert await cluster.exists("configmaps", "x")
    with pytest.raises(NotFoundError):
        await cluster.delete("configmaps", "y")


async def test_an_eviction_is_reviewed_as_an_eviction_and_not_as_a_deletion(cluster: Cluster, hooks: Hooks) -> None:
    await cluster.create(pod("p"))
    hooks.add("drain", lambda _: YES, rule("pods/eviction", operations="CREATE"))
    hooks.add("delete", lambda _: no(), rule("pods", operations="DELETE"))
    await cluster.api.evict(api_pb2.EvictRequest(namespace="default", name="p"))
    ((name, asked),) = hooks.asked
    assert (name, asked["kind"]["kind"], asked["name"], asked["subResource"]) == ("drain", "Eviction", "p", "eviction")


async def test_a_webhook_can_deny_exec_before_the_node_is_contacted(cluster: Cluster, hooks: Hooks) -> None:
    table = HandlerTable()
    add_services(table, cluster.api)  # type: ignore[arg-type]
    hooks.add("shells", lambda _: no("no shells"), rule("pods/exec", operations="CONNECT"))
    hooks.add("labelled", lambda _: YES, rule("pods/exec"), objectSelector={"matchExpressions": [ABSENT]})

    async def inputs() -> AsyncIterator[api_pb2.ExecInput]:
        start = api_pb2.ExecStart(namespace="default", pod="p", command=["sh", "-i"], stdin=True)
        yield api_pb2.ExecInput(start=start)

    handler: Any = await table.find("/quarterdeck.v1.Resources/Exec", ())
    with pytest.raises(StatusError, match="no shells"):
        await handler.stream_stream(inputs(), LocalContext(()))
    ((_, asked),) = hooks.asked
    options = {"stdin": True, "stdout": True, "stderr": True, "tty": False, "command": ["sh", "-i"]}
    assert asked["object"] == {"apiVersion": "v1", "kind": "PodExecOptions", **options}
    assert (asked["name"], asked["resource"]["resource"], asked["subResource"]) == ("p", "pods", "exec")


async def test_an_unreachable_webhook_blocks_writes_unless_its_failure_policy_is_ignore(
    cluster: Cluster, hooks: Hooks
) -> None:
    def gone(_: Request) -> Response:
        raise WebhookError('Post "https://gone/x?timeout=10s": Connection refused')

    hooks.add("gone", gone, failurePolicy="Ignore")
    await cluster.create(config_map("x"))
    hooks.add("needed", gone)
    text = 'Internal error occurred: failed calling webhook "needed": failed to call webhook: Post "https://gone/x'
    with pytest.raises(ApiError) as failed:
        await cluster.create(config_map("y"))
    assert failed.value.message.startswith(text)
    assert (failed.value.reason, await cluster.exists("configmaps", "y")) == ("InternalError", False)


async def test_webhooks_have_no_more_time_than_the_request(cluster: Cluster, hooks: Hooks) -> None:
    """Even one that may be ignored, because the client does not wait any longer."""
    hooks.add("slow", lambda _: YES, failurePolicy="Ignore")
    request = api_pb2.CreateRequest(object=api_pb2.Object(config_map=config_map("x")))
    origin = RequestOrigin(cluster.clock, Attributes("create"), timeout_s=0, caller=CONTROL_PLANE)
    hooks.go_on.clear()
    with pytest.raises(ApiError, match="context deadline exceeded"):
        await cluster.api.create(request, origin)


# -- concurrent writers -----------------------------------------------------------------------------------------------


async def test_a_write_that_loses_a_conflict_is_reviewed_again_with_the_new_object(
    cluster: Cluster, hooks: Hooks
) -> None:
    await cluster.create(config_map("x", a="1"))
    hooks.add("slow", lambda _: YES, rule("configmaps", operations="UPDATE"))
    hooks.go_on.clear()
    slow = asyncio.create_task(cluster.patch("configmaps", "x", {"data": {"b": "2"}}))
    await hooks.called.wait()
    cluster.api = cluster.api.acting_as(is_reviewed=False)  # other writers skip the webhooks meanwhile
    await cluster.patch("configmaps", "x", {"data": {"a": "3"}})
    hooks.go_on.set()
    assert (await slow).data == {"a": "3", "b": "2"}
    assert [asked["object"]["data"] for _, asked in hooks.asked] == [{"a": "1", "b": "2"}, {"a": "3", "b": "2"}]


async def test_writes_that_wait_for_a_slow_webhook_are_limited_in_number(
    cluster: Cluster, hooks: Hooks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "CALLS_MAX", 1)
    hooks.add("slow", lambda _: YES, failurePolicy="Ignore")
    hooks.go_on.clear()
    waiting = asyncio.create_task(cluster.create(config_map("x")))
    await hooks.called.wait()
    with pytest.raises(ApiError, match="1 requests wait for admission webhooks") as refused:
        await cluster.create(config_map("y"))
    assert refused.value.reason == "TooManyRequests"
    hooks.go_on.set()
    await waiting
    await cluster.create(config_map("y"))


async def test_large_objects_that_wait_for_a_slow_webhook_are_limited_in_bytes(
    cluster: Cluster, hooks: Hooks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "CALLS_BYTES_MAX", 10_000)
    hooks.add("slow", lambda _: YES)
    hooks.go_on.clear()
    waiting = asyncio.create_task(cluster.create(config_map("x", a="a" * 6_000)))
    await hooks.called.wait()
    with pytest.raises(ApiError, match="1 requests wait for admission webhooks"):
        await cluster.create(config_map("y", a="a" * 6_000))
    hooks.go_on.set()
    await waiting
    await cluster.create(config_map("y", a="a" * 6_000))


async def test_no_webhook_is_skipped_because_others_used_up_the_deadline(cluster: Cluster, hooks: Hooks) -> None:
    def slow(_: Request) -> Response:
        cluster.clock.advance(20)
        raise WebhookError("context deadline exceeded")

    hooks.add("one", slow, mutates=True, failurePolicy="Ignore")
    await cluster.create(config_map("x"))
    hooks.add("two", slow, mutates=True, failurePolicy="Ignore")
    with pytest.raises(ApiError, match='failed calling webhook "two"'):
        await cluster.create(config_map("y"))


async def test_a_denied_write_is_reviewed_only_once(cluster: Cluster, hooks: Hooks) -> None:
    await cluster.create(config_map("x"))
    hooks.add("guard", lambda _: no("never"))
    with pytest.raises(ApiError, match="never"):
        await cluster.patch("configmaps", "x", {"data": {"a": "1"}})
    assert len(hooks.asked) == 1


async def test_an_apply_through_the_grpc_api_also_gets_the_warnings(cluster: Cluster, hooks: Hooks) -> None:
    hooks.add("a", lambda _: {**YES, "warnings": ["mind the gap"]})
    manifest = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}}
    assert list((await cluster.apply(manifest)).warnings) == ["mind the gap"]
    assert list((await cluster.apply({**manifest, "data": {"a": "b"}})).warnings) == ["mind the gap"]


async def test_a_retry_gets_the_first_answer_even_if_the_webhook_now_decides_otherwise(
    cluster: Cluster, hooks: Hooks
) -> None:
    answers = iter([patch(("add", "/data", {"by": "first"})), no("too late"), patch(("add", "/data", {"by": "retry"}))])
    hooks.add("fickle", lambda _: next(answers), mutates=True)
    for later in ({}, {"born_index": 1}, {"born_index": 1}):
        made = await cluster.create(config_map("x"), request_id=b"1" * 16, **later)
        assert made.data == {"by": "first"}
    answers = iter([YES, no("too late")])
    for later in ({}, {"born_index": 1}):
        options = api_pb2.WriteOptions(request_id=b"2" * 16, **later)
        changed = await cluster.patch("configmaps", "x", {"data": {"more": "1"}}, options=options)
        assert changed == await cluster.get("configmaps", "x")
    answers = iter([no("never")])
    with pytest.raises(ApiError, match="never"):
        await cluster.create(config_map("y"), request_id=b"3" * 16, born_index=1)
    assert not await cluster.exists("configmaps", "y")
    answers = iter([YES, YES, YES, no("never")])
    await cluster.create(config_map("y"), request_id=b"3" * 16, born_index=1)
    with pytest.raises(AlreadyExistsError):
        await cluster.create(config_map("y"), request_id=b"4" * 16)
    with pytest.raises(ApiError, match="never"):
        await cluster.create(config_map("y"), request_id=b"4" * 16, born_index=1)


async def test_no_webhooks_are_looked_up_for_an_unknown_subresource(
    cluster: Cluster, hooks: Hooks, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The result of the lookup is cached, so a caller with the right to patch could fill the memory."""
    await cluster.create(config_map("x"))
    hooks.add("a", lambda _: YES)
    monkeypatch.setattr(admission, "find", lambda *_: pytest.fail("looked up"))
    with pytest.raises(ApiError, match='subresource: Unsupported value: "odd"'):
        await cluster.patch("configmaps", "x", {}, subresource="odd")


async def test_a_webhook_is_told_of_a_dry_run(cluster: Cluster, hooks: Hooks) -> None:
    hooks.add("a", lambda _: YES)
    await cluster.create(config_map("x"), dry_run=True, field_manager="me")
    asked = hooks.asked[0][1]
    assert (asked["dryRun"], asked["options"]["dryRun"], asked["options"]["fieldManager"]) == (True, ["All"], "me")
