"""Authorization of API requests, tested through the gRPC service's handlers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import grpc
import pytest

from controlplane.base.errors import StatusError
from controlplane.base.security.identity import ADMINS, node, user
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd import rpc_pb2_grpc
from controlplane.pb.quarterdeck.v1 import api_pb2 as pb
from controlplane.transport.authorization import AuthorizationInterceptor
from controlplane.transport.handlers import HandlerTable, LocalContext
from tests.unit.api.access.access_support import ALICE, EVERYTHING, PODS, RBAC, READ_PODS, Gate, RefusedError, binding
from tests.unit.api.signing_support import SIGNING_SPEC
from tests.unit.api.support import Cluster, config_map, pod


@pytest.fixture
async def gate(tmp_path: Path) -> Gate:
    gate = Gate(tmp_path)
    await gate.cluster.start()
    return gate


async def test_a_user_without_a_role_has_no_rights(gate: Gate) -> None:
    with pytest.raises(RefusedError) as refused:
        await gate.ask(ALICE, "List", PODS)
    assert str(refused.value) == (
        'PERMISSION_DENIED: pods is forbidden: User "alice" cannot list resource "pods" in API group "" '
        'in the namespace "default"'
    )


async def test_a_quota_that_refuses_a_default_role_does_not_stop_the_leader(caplog: pytest.LogCaptureFixture) -> None:
    """Regression: after an upgrade, each new leader ended with Forbidden."""
    cluster = await Cluster().start()
    name = "extension-apiserver-authentication-reader"
    await cluster.api.delete(pb.DeleteRequest(resource="roles", namespace="kube-system", name=name))
    meta, hard = {"name": "none", "namespace": "kube-system"}, {"count/roles.rbac.authorization.k8s.io": "0"}
    await cluster.apply({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": meta, "spec": {"hard": hard}})
    counted = json.dumps({"status": {"hard": hard, "used": hard}}).encode()
    patch = pb.PatchRequest(resource="resourcequotas", type="MERGE", patch=counted, subresource="status", **meta)
    await cluster.api.patch(patch)
    await cluster.api.bootstrap()
    assert f"event=default_role_refused name={name}" in caplog.text


async def test_administrators_nodes_and_callers_without_tls_need_no_roles(gate: Gate) -> None:
    await gate.cluster.kv.delete_range(etcd.DeleteRangeRequest(key=b"/registry/cluster", range_end=b"/registry/d"))
    for who in (user("root", (ADMINS,)), None):
        await gate.ask(
            who, "Create", pb.CreateRequest(object=pb.Object(config_map=config_map("root" if who else "nobody")))
        )
    await gate.ask(node("n1"), "List", pb.ListRequest(resource="services"))


async def test_a_role_grants_its_permissions_at_once(gate: Gate) -> None:
    with pytest.raises(RefusedError):
        await gate.ask(ALICE, "List", PODS)
    await gate.let(READ_PODS, "default")
    await gate.ask(ALICE, "List", PODS)
    for method, message in {
        "List": pb.ListRequest(resource="pods"),
        "Get": pb.GetRequest(resource="secrets", namespace="default", name="x"),
        "Create": pb.CreateRequest(object=pb.Object(pod=pod("p"))),
        "UpdateStatus": pb.UpdateRequest(object=pb.Object(pod=pod("p"))),
        "Delete": pb.DeleteRequest(resource="pods", namespace="default", name="p"),
        "Evict": pb.EvictRequest(namespace="default", name="p"),
        "Bind": pb.BindRequest(bindings=[pb.Binding(namespace="default", name="p", node_name="n")]),
        "Logs": pb.LogsRequest(namespace="default", pod="p"),
        "Watch": pb.WatchRequest(resource="pods"),
        "Exec": pb.ExecInput(start=pb.ExecStart(namespace="default", pod="p", command=["sh"])),
        "Forward": pb.ForwardInput(start=pb.ForwardStart(namespace="default", pod="p", port=80)),
        "Usage": pb.UsageRequest(),
        "Patch": pb.PatchRequest(resource="pods", namespace="default", name="p", type="MERGE", patch=b"{}"),
    }.items():
        if not await gate.serves(method):
            continue
        with pytest.raises(RefusedError, match=r"PERMISSION_DENIED: .* is forbidden: User .alice. cannot"):
            await gate.ask(ALICE, method, message)


async def test_a_namespace_in_the_request_grants_no_access_to_cluster_scoped_resources(gate: Gate) -> None:
    await gate.let({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}, "default")
    for resource in ("nodes", "clusterroles"):
        with pytest.raises(RefusedError, match="at the cluster scope"):
            await gate.ask(ALICE, "List", pb.ListRequest(resource=resource, namespace="default"))
    await gate.ask(ALICE, "Get", pb.GetRequest(resource="namespaces", name="default"))


async def test_a_revoked_permission_is_denied_within_a_second(gate: Gate) -> None:
    await gate.let(READ_PODS, "default")
    await gate.ask(ALICE, "List", PODS)
    await gate.cluster.delete("rolebindings", "alice-r")
    gate.cluster.clock.advance(1.1)
    with pytest.raises(RefusedError):
        await gate.ask(ALICE, "List", PODS)


async def test_without_a_quorum_stale_reads_continue_and_other_requests_are_refused(gate: Gate) -> None:
    await gate.let(READ_PODS, "default")
    stale = pb.ListRequest(resource="pods", namespace="default", serializable=True)
    await gate.ask(ALICE, "List", stale)
    gate.cluster.raft.set_leader(None)
    gate.cluster.clock.advance(60)
    await gate.ask(ALICE, "List", stale)
    with pytest.raises(RefusedError, match=r"UNAVAILABLE|DEADLINE_EXCEEDED"):
        await gate.ask(ALICE, "List", PODS)


async def test_permission_for_one_name_allows_a_list_that_selects_that_name(gate: Gate) -> None:
    await gate.let({**READ_PODS, "resourceNames": ["x"]}, "default")
    one = pb.ListRequest(resource="pods", namespace="default", field_selector="metadata.name=x")
    await gate.ask(ALICE, "List", one)
    with pytest.raises(RefusedError):
        await gate.ask(ALICE, "List", PODS)


async def test_an_apply_creates_an_object_only_if_the_caller_may_create_it(gate: Gate) -> None:
    await gate.let({"verbs": ["patch"], "apiGroups": [""], "resources": ["configmaps"]}, "default")
    manifest = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}, "data": {"a": "1"}}
    request = pb.ApplyRequest(manifest=json.dumps(manifest).encode())
    server_side = pb.PatchRequest(
        resource="configmaps", namespace="default", name="x", type="APPLY", patch=request.manifest,
        options=pb.WriteOptions(field_manager="me"),
    )  # fmt: skip
    for method, message in (("Apply", request), ("Patch", server_side)):
        with pytest.raises(RefusedError, match='cannot create resource "configmaps"'):
            await gate.ask(ALICE, method, message)
    await gate.cluster.create(config_map("x"))
    await gate.ask(ALICE, "Apply", request)
    await gate.ask(ALICE, "Patch", server_side)


async def test_a_caller_cannot_grant_permissions_that_it_lacks(gate: Gate) -> None:
    of_roles = ["roles", "rolebindings", "clusterroles", "clusterrolebindings"]
    await gate.let({"verbs": ["*"], "apiGroups": ["rbac.authorization.k8s.io"], "resources": of_roles}, "default", "w")
    await gate.let(READ_PODS, "default")
    meta = {"name": "mine", "namespace": "default"}
    mine: dict[str, Any] = {"apiVersion": RBAC, "kind": "Role", "metadata": meta, "rules": [READ_PODS]}
    # "*" includes the verbs bind and escalate. A role that lists its verbs does not.
    writer = {"verbs": ["create", "update", "patch", "delete"], "apiGroups": ["rbac.authorization.k8s.io"]}
    await gate.cluster.delete("rolebindings", "alice-w")
    await gate.let({**writer, "resources": of_roles}, "default", "w2")
    gate.cluster.clock.advance(2)
    await gate.write(mine, ALICE)
    more = {**mine, "rules": [READ_PODS, {"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"]}]}
    with pytest.raises(RefusedError) as refused:
        await gate.write(more, ALICE, "Update")
    assert str(refused.value) == (
        'PERMISSION_DENIED: roles.rbac.authorization.k8s.io "mine" is forbidden: user "alice" '
        '(groups=["devs" "quarterdeck:users" "system:authenticated"]) is attempting to grant RBAC permissions not '
        'currently held:\n{APIGroups:[""], Resources:["secrets"], Verbs:["get"]}'
    )
    await gate.write(binding("mine", "Role", "default", "bob"), ALICE)
    with pytest.raises(RefusedError, match="not currently held"):
        await gate.write(binding("edit", "ClusterRole", "default", "bob"), ALICE)
    with pytest.raises(RefusedError, match='"nope" not found'):
        await gate.write(binding("nope", "Role", "default", "bob"), ALICE)
    await gate.let(
        {"verbs": ["bind"], "apiGroups": ["*"], "resources": ["*"], "resourceNames": ["edit"]}, "default", "b"
    )
    await gate.write(binding("edit", "ClusterRole", "default", "bob"), ALICE)


async def test_a_role_with_more_than_the_caller_has_can_still_be_deleted(gate: Gate) -> None:
    await gate.let({"verbs": ["delete"], "apiGroups": ["*"], "resources": ["roles"]}, "default")
    meta = {"name": "big", "namespace": "default", "finalizers": ["a/b"]}
    await gate.write({"apiVersion": RBAC, "kind": "Role", "metadata": meta, "rules": [READ_PODS]})
    await gate.ask(ALICE, "Delete", pb.DeleteRequest(resource="roles", namespace="default", name="big"))


async def test_a_user_may_impersonate_another_if_a_role_allows_it(gate: Gate) -> None:
    await gate.let(READ_PODS, "default")
    bob, admin = user("bob"), user("root", (ADMINS,))
    with pytest.raises(
        RefusedError, match='users "alice" is forbidden: User "bob" cannot impersonate resource "users"'
    ):
        await gate.ask(bob, "List", PODS, impersonate_user="alice")
    await gate.ask(admin, "List", PODS, impersonate_user="alice")
    everywhere = pb.ListRequest(resource="pods")
    with pytest.raises(RefusedError, match='User "alice" cannot list'):
        await gate.ask(admin, "List", everywhere, impersonate_user="alice")
    await gate.ask(admin, "List", everywhere, impersonate_user="alice", impersonate_group=ADMINS)
    with pytest.raises(RefusedError, match="requires the header Impersonate-User"):
        await gate.ask(admin, "List", PODS, impersonate_group="devs")


async def test_a_signing_request_records_its_real_caller_and_ignores_a_forged_one(gate: Gate) -> None:
    """Regression: anybody could write an administrator's name into a signing request, and an approver would have signed
    it."""
    spec = SIGNING_SPEC
    forged = {"username": "root", "uid": "1", "groups": ["system:masters"], "extra": {"scopes": ["all"]}}
    manifest = {
        "apiVersion": "certificates.k8s.io/v1",
        "kind": "CertificateSigningRequest",
        "metadata": {"name": "a"},
        "spec": {**spec, **forged},
    }
    await gate.let(EVERYTHING)
    made = (await gate.write(manifest, ALICE)).unstructured
    groups = ["devs", "quarterdeck:users", "system:authenticated"]
    assert fields_of(made) == {"spec": {**spec, "username": "alice", "groups": groups}}
    changed = (
        await gate.write({**manifest, "metadata": {"name": "a", "labels": {"a": "b"}}}, ALICE, "Update")
    ).unstructured
    assert (changed.fields, dict(changed.metadata.labels)) == (made.fields, {"a": "b"})


@pytest.mark.parametrize("events_before", [1, 3])
async def test_a_watch_ends_when_its_permission_is_revoked(gate: Gate, events_before: int) -> None:
    await gate.let(READ_PODS, "default")
    watch = pb.WatchRequest(resource="pods", namespace="default")
    handler: Any = await gate.handlers.find("/quarterdeck.v1.Resources/Watch", ())
    seen: list[Any] = []

    async def write(event: Any) -> None:
        seen.append(event)
        if len(seen) < events_before:  # the first event is the bookmark after the initial objects
            await gate.cluster.create(pod(f"public-{len(seen)}"))
        else:
            await gate.cluster.delete("rolebindings", "alice-r")
            gate.cluster.clock.advance(2)
            await gate.cluster.create(pod("secret"))

    context = LocalContext((), write, auth={"x509_pem_cert": [gate.certificate(ALICE)]})
    with pytest.raises(grpc.aio.AbortError):
        await handler.unary_stream(watch, context)
    assert (context.status, len(seen)) == (grpc.StatusCode.PERMISSION_DENIED, events_before)


class _Kv(rpc_pb2_grpc.KVServicer):
    """An empty etcd store."""

    async def Range(self, request: etcd.RangeRequest, context: object) -> etcd.RangeResponse:
        return etcd.RangeResponse()


async def test_the_etcd_api_requires_every_permission(gate: Gate) -> None:
    """The etcd API shows the keys of all objects."""

    async def read() -> None:
        context = LocalContext((), auth={"x509_pem_cert": [gate.certificate(ALICE)]})
        await handler.unary_unary(etcd.RangeRequest(key=b"/registry/secrets/"), context)

    guard = AuthorizationInterceptor()
    guard.may_use_etcd = lambda who, local: gate.cluster.api.access.may_everything(who, local=local)
    table = HandlerTable([guard])
    rpc_pb2_grpc.add_KVServicer_to_server(_Kv(), table)  # type: ignore[abstract, arg-type]
    handler: Any = await table.find("/etcdserverpb.KV/Range", ())
    await gate.let(EVERYTHING)
    await read()
    gate.cluster.raft.set_leader(None)
    gate.cluster.clock.advance(60)
    await read()
    gate.cluster.raft.set_leader("r1")
    await gate.withdraw()
    with pytest.raises(StatusError, match="needs a role with every permission"):
        await read()
