"""Custom resources whose versions are converted by a webhook.

Version v1 of a Thing has ``spec.hostPort``; v2 has ``spec.host`` and ``spec.port``. The webhook is a function here."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable

import pytest

from controlplane.api.extensions.admission_match import webhook_of
from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.request import AuthenticatedCaller
from controlplane.api.stored import conversion
from controlplane.kube.encoding.unstructured import to_values
from controlplane.kube.errors import ApiError, ConflictError, ExpiredError, InvalidError
from controlplane.kube.users import UserInfo
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.admission.admission_policies_support import binding, bound, config_map, policy
from tests.unit.api.admission.admission_support import patch, rule
from tests.unit.api.extensions.conversion_support import (
    GROUP,
    TEXT,
    V1,
    V2,
    WEBHOOK,
    Json,
    Things,
    definition,
    thing,
    version,
)
from tests.unit.api.support import Cluster
from tests.unit.controllers.real_api_support import Replica, replica

DEFINITIONS = "customresourcedefinitions"


@pytest.fixture
async def things() -> Things:
    """The object ``a`` is stored in v1."""
    made = Things(await Cluster().start())
    await made.define(definition())
    await made.cluster.apply(thing("a", hostPort="h:1"))
    return made


# -- reads ----------------------------------------------------------------------------------------------------------


async def test_the_webhook_is_called_only_for_another_version(things: Things) -> None:
    first = await things.read(V1)
    assert things.calls == []
    second = await things.read(V2)
    assert (second["apiVersion"], second["spec"]) == (f"{GROUP}/v2", {"host": "h", "port": "1"})
    assert second["metadata"] == first["metadata"]


async def test_a_list_of_mixed_versions_needs_one_call(things: Things) -> None:
    await things.cluster.apply(thing("c", hostPort="h:3"))
    await things.define(definition("v2"))
    await things.cluster.apply(thing("b", host="h", port="2"))
    listed = await things.cluster.api.list(api_pb2.ListRequest(resource=V2))
    assert [to_values(one.unstructured)["spec"]["port"] for one in listed.items] == ["1", "2", "3"]
    assert things.calls == [["a", "c"]]


async def test_a_long_list_is_converted_in_batches(things: Things, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conversion, "BATCH_BYTES", 1)
    await things.cluster.apply(thing("b", hostPort="h:2"))
    assert await things.cluster.names(V2) == ["a", "b"]
    assert things.calls == [["a"], ["b"]]


async def test_pages_are_selected_by_converted_fields(things: Things) -> None:
    for name, place in (("b", "other:2"), ("c", "h:3"), ("d", "h:4")):
        await things.cluster.apply(thing(name, hostPort=place))
    asked = api_pb2.ListRequest(resource=V2, field_selector="spec.host=h", limit=2)
    page = await things.cluster.api.list(asked)
    assert [one.unstructured.metadata.name for one in page.items] == ["a", "c"]
    assert await things.cluster.names(V2, field_selector="spec.host=h", continue_token=page.continue_token) == ["d"]


async def test_a_value_that_is_no_object_is_not_sent_and_does_not_fail_the_list(things: Things) -> None:
    await things.cluster.put_raw(
        f"/registry/{GROUP}/things/default/b".encode(), b'{"apiVersion":"%b/v1"' % GROUP.encode()
    )
    assert await things.cluster.names(V2) == ["a"]
    assert things.calls == [["a"]]


async def test_an_object_gets_the_defaults_of_its_stored_version_only(things: Things) -> None:
    default = {"type": "string", "default": "x"}
    await things.define(definition(v1={"old": default, "new": TEXT}, v2={"old": TEXT, "new": default}))
    assert (await things.read(V1))["spec"] == {"hostPort": "h:1", "old": "x"}
    assert (await things.read(V2))["spec"] == {"host": "h", "port": "1", "old": "x"}


async def test_watches_select_converted_objects_and_share_the_calls(things: Things) -> None:
    since = (await things.read(V1))["metadata"]["resourceVersion"]
    await things.cluster.patch(V1, "a", {"spec": {"hostPort": "other:1"}})
    await things.cluster.patch(V1, "a", {"spec": {"hostPort": "h:2"}})
    await things.cluster.delete(V1, "a")

    async def watched() -> list[tuple[str, str]]:
        asked = api_pb2.WatchRequest(resource=V2, field_selector="spec.host=h", resource_version=since)
        async with things.cluster.api.watch(asked) as events:
            seen = [await anext(events) for _ in range(3)]
        return [(one.Type.Name(one.type), to_values(one.object.unstructured)["spec"]["port"]) for one in seen]

    assert await asyncio.gather(watched(), watched()) == [[("DELETED", "1"), ("ADDED", "2"), ("DELETED", "2")]] * 2
    assert len(things.calls) == 3


async def test_a_watch_ends_when_the_conversion_changes(things: Things) -> None:
    async with things.cluster.api.watch(api_pb2.WatchRequest(resource=V2)) as events:
        assert to_values((await anext(events)).object.unstructured)["spec"]["host"] == "h"
        await things.define(definition(conversion={"strategy": "None"}))
        with pytest.raises(ExpiredError, match="list again"):
            await anext(events)


async def test_a_watch_does_not_drop_a_field_that_was_added_to_the_schema(things: Things) -> None:
    """The watch pruned objects with the old schema, so a controller that wrote one back lost the new field."""
    await things.define(definition(conversion={"strategy": "None"}))
    since = (await things.read(V1))["metadata"]["resourceVersion"]
    async with things.cluster.api.watch(api_pb2.WatchRequest(resource=V1, resource_version=since)) as events:
        await things.define(definition(v1={"new": TEXT}, conversion={"strategy": "None"}))
        await things.cluster.patch(V1, "a", {"spec": {"new": "x"}})
        with pytest.raises(ExpiredError, match="list again"):
            await anext(events)


# -- writes ---------------------------------------------------------------------------------------------------------


async def test_every_write_is_stored_in_the_storage_version(things: Things) -> None:
    cluster = things.cluster
    await cluster.apply(thing("b", host="new", port="1"))
    assert (await things.stored("b"))["spec"] == {"hostPort": "new:1"}
    await cluster.patch(V2, "b", {"spec": {"port": "2"}})
    await cluster.patch(V2, "b", [{"op": "replace", "path": "/spec/host", "value": "x"}], json_patch=True)
    assert (await things.stored("b"))["spec"] == {"hostPort": "x:2"}
    await cluster.patch(V2, "b", {"status": {"stateV2": "up"}}, subresource="status")
    await things.apply_server_side(thing("b", port="3"), "me", force=True)
    stored = await things.stored("b")
    assert (stored["apiVersion"], stored["spec"]) == (f"{GROUP}/v1", {"hostPort": "x:3"})
    assert (stored["status"], stored["metadata"]["generation"]) == ({"stateV1": "up"}, 4)


async def test_server_side_apply_finds_conflicts_with_managers_of_another_version(things: Things) -> None:
    await things.apply_server_side(thing("b", hostPort="h:1"), "old")
    shared = await things.apply_server_side(thing("b", port="1"), "new")
    assert {one["manager"] for one in shared["metadata"]["managedFields"]} == {"old", "new"}
    with pytest.raises(ConflictError, match=r'conflict with "old": \.spec\.hostPort'):
        await things.apply_server_side(thing("b", port="2"), "new")
    forced = await things.apply_server_side(thing("b", port="2"), "new", force=True)
    assert [one["manager"] for one in forced["metadata"]["managedFields"]] == ["new"]
    with pytest.raises(ConflictError, match=r'conflict with "new": \.spec\.port'):
        await things.apply_server_side(thing("b", hostPort="h:1"), "old")


async def test_the_answer_to_a_write_lacks_what_the_storage_version_cannot_hold(things: Things) -> None:
    await things.define(definition(v2={"extra": TEXT}))
    answer = await things.cluster.patch(V2, "a", {"spec": {"port": "2", "extra": "lost"}})
    assert to_values(answer) == await things.read(V2)
    assert to_values(answer)["spec"] == {"host": "h", "port": "2"}


@pytest.mark.parametrize("strategy", [{"strategy": "Webhook", "webhook": WEBHOOK}, {"strategy": "None"}])
async def test_an_update_without_changes_migrates_an_object_once(things: Things, strategy: Json) -> None:
    await things.define(definition("v2", conversion=strategy))
    migrated = await things.cluster.update(await things.cluster.get(V1, "a"))
    assert (await things.stored())["apiVersion"] == f"{GROUP}/v2"
    assert await things.cluster.update(migrated) == migrated


async def test_admission_webhooks_and_policies_get_the_version_that_they_name(things: Things) -> None:
    def admit(request: Json) -> Json:
        assert (request["kind"]["version"], request["requestKind"]["version"]) == ("v2", "v1")
        return patch(
            ("replace", "/spec/host", request["oldObject"]["spec"]["host"] + request["object"]["spec"]["port"])
        )

    things.admit = admit
    rules = [rule("things", group=GROUP, version="v2")]
    entry = {"name": "a.b.c", "clientConfig": {"url": "https://x"}, "admissionReviewVersions": ["v1"], "rules": rules}
    things.cluster.api.admission.set([webhook_of(entry, mutates=True)], [])
    assert to_values(await things.cluster.patch(V1, "a", {"spec": {"hostPort": "x:2"}}))["spec"] == {"hostPort": "h2:2"}
    await bound(things.cluster, policy("object.spec.port != '3'", rules=rules), binding())
    await things.cluster.patch(V1, "a", {"spec": {"hostPort": "x:4"}})
    with pytest.raises(ApiError, match="failed expression"):
        await things.cluster.patch(V1, "a", {"spec": {"hostPort": "x:3"}})


# -- answers of the webhook -----------------------------------------------------------------------------------------


def first(review: Json) -> Json:
    obj: Json = review["response"]["convertedObjects"][0]
    return obj


@pytest.mark.parametrize(
    ("spoil", "told"),
    [
        (lambda r: r.pop("response"), "no response provided"),
        (lambda r: r.update(kind="Other"), "expected webhook response of apiextensions.k8s.io/v1"),
        (lambda r: r["response"].update(uid="x"), "expected response.uid="),
        (lambda r: r["response"].update(result={"status": "Failure", "message": "no way"}), "failed: no way"),
        (lambda r: r["response"].update(result=None), "response.result.status was '', not 'Success'"),
        (lambda r: r["response"].update(convertedObjects=[]), "returned 0 objects, expected 1"),
        (lambda r: r["response"].update(convertedObjects=[7]), "missing metadata"),
        (lambda r: first(r).update(apiVersion=f"{GROUP}/v1"), "invalid groupVersion"),
        (lambda r: first(r).update(kind="Other"), "invalid kind"),
        (lambda r: first(r)["metadata"].update(name="b"), "must have the same name: a != b"),
        (lambda r: first(r)["metadata"].pop("uid"), "must have the same uid"),
        (lambda r: first(r)["metadata"].update(labels={"a": 1}), "metadata.labels must be a map of strings"),
        (lambda r: first(r)["metadata"].update(labels={"a": "no good"}), "metadata.labels: Invalid value"),
    ],
)
async def test_an_invalid_answer_fails_the_request(things: Things, spoil: Callable[[Json], object], told: str) -> None:
    things.spoil = spoil
    with pytest.raises(ApiError) as error:
        await things.read(V2)
    assert error.value.reason == "InternalError"
    assert error.value.message.startswith(f"conversion webhook for {GROUP}/v2, Kind=Thing failed: ")
    assert told in error.value.message


async def test_a_webhook_changes_no_metadata_but_labels_and_annotations(things: Things) -> None:
    def spoil(review: Json) -> None:
        first(review)["metadata"].update(labels={"a": "b"}, annotations=None, finalizers=["a/b"], generation=9)
        first(review)["unknown"] = 1

    things.spoil = spoil
    read = await things.read(V2)
    assert read["metadata"]["labels"] == {"a": "b"}
    assert read["metadata"]["generation"] == 1
    assert {"annotations", "finalizers", "unknown"}.isdisjoint({*read, *read["metadata"]})


# -- a webhook that fails -------------------------------------------------------------------------------------------


async def test_a_dead_webhook_fails_only_requests_that_need_it(things: Things) -> None:
    things.is_down = True
    with pytest.raises(ApiError, match="connection refused"):
        await things.cluster.apply(thing("b", host="h", port="2"))
    await things.cluster.patch(V1, "a", {"spec": {"hostPort": "h:2"}})
    assert await things.cluster.names(V1) == ["a"]
    assert await things.cluster.names(V2, namespace="kube-system") == []


async def test_requests_for_a_slow_webhook_are_limited(things: Things, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(conversion, "WAITING_BYTES_MAX", 20_000)
    things.go_on.clear()
    waiting = asyncio.create_task(things.read(V2))
    await things.called.wait()
    with pytest.raises(ApiError, match="too many requests wait"):
        await things.read(V2)
    await things.cluster.patch(V1, "a", {"spec": {"hostPort": "h:2"}})
    things.go_on.set()
    assert (await waiting)["spec"]["port"] == "1"
    assert (await things.read(V2))["spec"]["port"] == "2"


async def test_a_webhook_that_does_not_answer_times_out(things: Things) -> None:
    object.__setattr__(things.cluster.api.served_kinds.of_resource(V2).conversion, "timeout_s", 0)
    things.go_on.clear()
    with pytest.raises(ApiError, match="context deadline exceeded"):
        await things.read(V2)


async def until_only(r: Replica, resource: str, names: list[str]) -> None:
    """Let the controllers work until exactly these objects are left."""
    for _ in range(300):
        if await r.cluster.names(resource) == names:
            return
        await r.live(0.1)
    assert await r.cluster.names(resource) == names


async def test_controllers_delete_objects_of_old_versions_without_the_webhook() -> None:
    async with replica() as r:
        things, cluster = Things(r.cluster), r.cluster
        things.is_down = True
        await cluster.apply(definition())
        await cluster.create(Namespace(metadata=ObjectMeta(name="team")))
        owner = await cluster.create(ConfigMap(metadata=ObjectMeta(name="owner", namespace="default")))
        await r.kinds.refresh()
        owned = {
            "ownerReferences": [{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": owner.metadata.uid}]
        }
        for name, meta in (("a", owned), ("b", {"namespace": "team"}), ("c", {}), ("d", {})):
            await cluster.apply(thing(name, meta, hostPort="h:1"))
        await cluster.delete(V1, "c", propagation_policy="Foreground")
        await cluster.apply(definition("v2"))
        await r.kinds.refresh()
        await cluster.delete("configmaps", "owner")
        await cluster.delete("namespaces", "team", namespace="")
        await until_only(r, f"things._stored.{GROUP}", ["d"])
        await until_only(r, "namespaces", ["default", "kube-node-lease", "kube-public", "kube-system"])
        await cluster.delete(DEFINITIONS, f"things.{GROUP}", namespace="")
        await until_only(r, DEFINITIONS, [])
        assert things.calls == []


async def test_the_unconverted_kind_cannot_be_used_to_skip_validation(things: Things) -> None:
    with pytest.raises(ApiError, match="use a version of the definition"):
        await things.cluster.patch(f"things._stored.{GROUP}", "a", {"spec": {"hostPort": 1}})
    obj = await things.cluster.get(f"things._stored.{GROUP}", "a")
    obj.fields.text = b'{"spec":{"hostPort":1}}'
    with pytest.raises(InvalidError, match="must be of type string"):
        await things.cluster.update(obj)


async def test_only_the_control_plane_writes_through_the_unconverted_kind(things: Things) -> None:
    """A client could write in a stored version that is no longer served, and that no admission rule names."""
    api, unconverted = things.cluster.api, f"things._stored.{GROUP}"
    client = api.acting_as(AuthenticatedCaller(UserInfo("ann", ()), limited=False, record="ann"))
    obj = await things.cluster.get(unconverted, "a")
    with pytest.raises(ApiError, match="use a version of the definition"):
        await client.update(api_pb2.UpdateRequest(object=api_pb2.Object(unstructured=obj)))
    with pytest.raises(ApiError, match="use a version of the definition"):
        await client.delete(api_pb2.DeleteRequest(resource=unconverted, namespace="default", name="a"))


@pytest.mark.parametrize("reference", [{"name": "a"}, {"selector": {}}])
async def test_the_failure_policy_applies_if_parameters_cannot_be_converted(things: Things, reference: Json) -> None:
    """A dead conversion webhook failed every request that the policy matched, in spite of ``Ignore``."""
    things.is_down = True
    kind = {"apiVersion": f"{GROUP}/v2", "kind": "Thing"}
    with_params = binding(paramRef={**reference, "parameterNotFoundAction": "Deny"})
    await bound(things.cluster, policy("false", paramKind=kind, failurePolicy="Ignore"), with_params)
    await things.cluster.apply(config_map(x="1"))
    await bound(things.cluster, policy("true", paramKind=kind, failurePolicy="Fail"), with_params)
    with pytest.raises(ApiError, match=r"failed to configure binding: .*connection refused"):
        await things.cluster.apply(config_map(x="2"))


# -- definitions ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("said", "told"),
    [
        ({"strategy": "Webhook"}, "ClientConfig: Required value: required when strategy is set to Webhook"),
        ({"strategy": "None", "webhook": WEBHOOK}, "should not be set when strategy is not set to Webhook"),
        ({"strategy": "Webhook", "webhook": {**WEBHOOK, "conversionReviewVersions": ["v9"]}}, "at least one of v1"),
        ({"strategy": "Webhook", "webhook": {**WEBHOOK, "clientConfig": {"url": "http://x"}}}, "'https' is the only"),
    ],
)
async def test_an_invalid_conversion_is_refused(things: Things, said: Json, told: str) -> None:
    with pytest.raises(InvalidError, match=told):
        await things.define(definition(conversion=said))


@pytest.mark.parametrize("strategy", [{"strategy": "Webhook", "webhook": WEBHOOK}, {"strategy": "None"}])
async def test_a_field_that_the_schema_no_longer_has_is_not_read(things: Things, strategy: Json) -> None:
    await things.define(definition(v1={"old": TEXT}, conversion=strategy))
    await things.cluster.patch(V1, "a", {"spec": {"old": "x"}})
    await things.define(definition(conversion=strategy))
    assert (await things.read(V1))["spec"] == {"hostPort": "h:1"}


async def test_no_object_is_created_while_its_definition_is_deleted(things: Things) -> None:
    deleted = await things.cluster.delete(DEFINITIONS, f"things.{GROUP}", namespace="")
    things.cluster.api.served_kinds.set_custom(kinds_of(deleted))
    with pytest.raises(ApiError, match="custom resource definition is terminating"):
        await things.cluster.apply(thing("b", hostPort="h:1"))
    await things.cluster.delete(V1, "a")


async def test_the_port_of_a_service_defaults_to_443(things: Things) -> None:
    client = {"service": {"namespace": "ns", "name": "hook", "path": "/convert"}}
    await things.define(definition(conversion={"strategy": "Webhook", "webhook": {**WEBHOOK, "clientConfig": client}}))
    things.is_down = True
    with pytest.raises(ApiError, match=r"https://hook\.ns\.svc:443/convert\?timeout=30s"):
        await things.read(V2)


async def test_a_version_stays_in_the_definition_while_objects_can_be_stored_in_it(things: Things) -> None:
    async def set_stored_versions(*names: str) -> None:
        status = json.dumps({"status": {"storedVersions": names}}).encode()
        request = api_pb2.PatchRequest(resource=DEFINITIONS, name=f"things.{GROUP}", subresource="status", patch=status)
        request.type = api_pb2.PatchRequest.MERGE
        await things.cluster.api.patch(request)

    await things.define(definition("v2"))
    only_v2 = definition(versions=[version("v2", "v2", host=TEXT)])
    with pytest.raises(InvalidError, match=r'storedVersions\[0\]: Invalid value: "v1": must appear in spec.versions'):
        await things.define(only_v2)
    await set_stored_versions("v2")
    await things.define(only_v2)
