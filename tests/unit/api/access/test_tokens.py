"""Service account tokens: whom they identify, how long they are valid, and what revokes them."""

from __future__ import annotations

import base64
import json
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

from controlplane.api.access.tokens import ServiceAccountTokens
from controlplane.api.codec import decode
from controlplane.api.kinds import ServedKinds
from controlplane.api.service import add_services
from controlplane.base.errors import Code
from controlplane.base.security.identity import member
from controlplane.base.security.revocations import SIGNING_KEYS, Revocations
from controlplane.kube.errors import ApiError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1 import api_pb2 as pb
from controlplane.pb.quarterdeck.v1.api_pb2_grpc import ResourcesStub
from controlplane.transport.authorization import AuthorizationInterceptor
from controlplane.transport.server import listen, new_server
from controlplane.transport.tls import Reloader
from tests.unit.api.access.access_support import PODS, READ_PODS, Gate, RefusedError, binding
from tests.unit.api.support import Cluster, pod

ROBOT = {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot", "namespace": "default"}}


@pytest.fixture
async def gate(tmp_path: Path) -> Gate:
    """A replica whose callers present a certificate or a token."""
    gate = Gate(tmp_path, guard=[AuthorizationInterceptor()])
    await gate.cluster.start()
    await gate.write_directly(ROBOT)
    gate.cluster.api.access.certificates = True
    return gate


@pytest.fixture
def tokens(gate: Gate) -> ServiceAccountTokens:
    return gate.cluster.api.access.tokens


async def refused(call: Awaitable[Any]) -> str:
    with pytest.raises(ApiError) as caught:
        await call
    return caught.value.message


async def test_a_token_authenticates_its_account_on_every_replica() -> None:
    one = Cluster()
    other = Cluster(join=one, name="r2")
    await one.start()
    await one.api.create(
        pb.CreateRequest(object=pb.Object(unstructured=decode(ROBOT, ServedKinds().of_manifest).message))
    )
    token, _ = await one.api.access.tokens.issue("default", "robot", {})
    user, _ = await other.api.access.tokens.user_of(token)
    assert (user.name, user.groups) == (
        "system:serviceaccount:default:robot",
        ("system:serviceaccounts", "system:serviceaccounts:default", "system:authenticated"),
    )


async def test_the_holder_of_a_token_is_limited_by_roles_even_if_users_may_do_everything(
    gate: Gate, tokens: ServiceAccountTokens
) -> None:
    token, _ = await tokens.issue("default", "robot", {})
    bearer = {"authorization": f"Bearer {token}"}
    with pytest.raises(RefusedError, match='User "system:serviceaccount:default:robot" cannot list'):
        await gate.ask(None, "List", PODS, **bearer)
    role = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "r"}}
    await gate.write_directly({**role, "rules": [READ_PODS]})
    bound = binding("r", "ClusterRole", "default", "robot")
    bound["subjects"] = [{"kind": "ServiceAccount", "name": "robot", "namespace": "default"}]
    await gate.write_directly(bound)
    await gate.ask(None, "List", PODS, **bearer)


@pytest.mark.parametrize("accepted", [True, False])
async def test_a_token_needs_no_client_certificate_where_tokens_are_accepted(
    gate: Gate, tokens: ServiceAccountTokens, accepted: bool
) -> None:
    server = new_server(interceptors=[AuthorizationInterceptor()])
    add_services(server, gate.cluster.api)
    files = gate.pki.files(member("r1"))
    port = listen(server, "127.0.0.1:0", Reloader(files), accept_tokens=accepted)
    await server.start()
    token, _ = await tokens.issue("default", "robot", {})
    strangers = grpc.ssl_channel_credentials(files.ca.read_bytes())
    codes = []
    async with grpc.aio.secure_channel(f"localhost:{port}", strangers) as channel:
        for metadata in ((("authorization", f"Bearer {token}"),), ()):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await ResourcesStub(channel).List(PODS, metadata=metadata, timeout=60)
            codes.append(caught.value.code().name)
    await server.stop(None)
    # The first caller is authenticated but has no role.
    assert codes == (["PERMISSION_DENIED", "UNAUTHENTICATED"] if accepted else ["UNAVAILABLE", "UNAVAILABLE"])


@pytest.mark.parametrize("header", ["Bearer x", "Bearer a.b.c", "Bearer ", "Basic eDp5", "", None])
async def test_a_caller_without_a_certificate_or_a_valid_token_is_not_authenticated(
    gate: Gate, header: str | None
) -> None:
    headers = {} if header is None else {"authorization": header}
    messages: dict[str, Any] = {
        "Exec": pb.ExecInput(),
        "Forward": pb.ForwardInput(),
        "Usage": pb.UsageRequest(),
        "Bind": pb.BindRequest(),
        "Kinds": pb.KindsRequest(),
        "Restores": pb.RestoresRequest(),
        "List": PODS,
        "Watch": pb.WatchRequest(resource="pods"),
        "Logs": pb.LogsRequest(pod="p", namespace="default"),
    }
    for method in await gate.methods():
        message = messages.get(method, pb.GetRequest(resource="pods"))
        with pytest.raises(RefusedError, match="UNAUTHENTICATED"):
            await gate.ask(None, method, message, **headers)


async def test_a_token_is_valid_for_the_requested_duration(gate: Gate, tokens: ServiceAccountTokens) -> None:
    token, expires_s = await tokens.issue("default", "robot", {"expirationSeconds": 600})
    assert expires_s == gate.cluster.clock.wall_ms() // 1000 + 600
    gate.cluster.clock.advance(599)
    await tokens.user_of(token)
    gate.cluster.clock.advance(2)
    assert await refused(tokens.user_of(token)) == "Unauthorized"


async def test_a_modified_token_is_invalid(tokens: ServiceAccountTokens) -> None:
    token, _ = await tokens.issue("default", "robot", {})
    head, body, signature = token.split(".")
    claims = json.loads(base64.urlsafe_b64decode(body + "=="))
    claims["sub"] = "system:serviceaccount:kube-system:robot"
    forged = base64.urlsafe_b64encode(json.dumps(claims).encode()).decode().rstrip("=")
    none = base64.urlsafe_b64encode(b'{"alg":"none","kid":"000001"}').decode().rstrip("=")
    for bad in (f"{head}.{forged}.{signature}", f"{head}.{body}.", f"{none}.{body}.", f"{head}.{body}.é", "", "." * 50):
        assert await refused(tokens.user_of(bad)) == "Unauthorized"


Change = Callable[[Gate], Awaitable[Any]]


@pytest.mark.parametrize(
    "change",
    [
        lambda gate: gate.cluster.delete("pods", "p", grace_period_seconds=0),
        lambda gate: gate.cluster.delete("serviceaccounts", "robot"),
        lambda gate: gate.cluster.kv.delete_range(
            etcd.DeleteRangeRequest(key=b"/quarterdeck/token-keys/", range_end=b"/quarterdeck/token-keys0")
        ),
    ],
    ids=["its pod", "its account", "the keys"],
)
async def test_a_token_becomes_invalid_when_an_object_it_depends_on_is_deleted(
    gate: Gate, tokens: ServiceAccountTokens, change: Change
) -> None:
    mine = pod("p")
    mine.spec.serviceAccountName = "robot"
    await gate.cluster.create(mine)
    token, _ = await tokens.issue("default", "robot", {"boundObjectRef": {"kind": "Pod", "name": "p"}})
    user, _ = await tokens.user_of(token)
    assert user.extra["authentication.kubernetes.io/pod-name"] == ("p",)
    await change(gate)
    assert await refused(tokens.user_of(token)) == "Unauthorized"


@pytest.mark.parametrize("kind", ["Node", "Secret"])
async def test_a_token_that_is_bound_to_an_object_ends_with_it(
    gate: Gate, tokens: ServiceAccountTokens, kind: str
) -> None:
    namespace = "default" if kind == "Secret" else ""
    holder = {"apiVersion": "v1", "kind": kind, "metadata": {"name": "holder", "namespace": namespace}}
    await gate.cluster.api.apply(pb.ApplyRequest(manifest=json.dumps(holder).encode()))
    token, _ = await tokens.issue("default", "robot", {"boundObjectRef": {"kind": kind, "name": "holder"}})
    assert (await tokens.user_of(token))[0].name == "system:serviceaccount:default:robot"
    await gate.cluster.api.delete(pb.DeleteRequest(resource=f"{kind.lower()}s", namespace=namespace, name="holder"))
    assert await refused(tokens.user_of(token)) == "Unauthorized"


async def test_a_token_for_another_audience_is_invalid_for_this_api(tokens: ServiceAccountTokens) -> None:
    token, _ = await tokens.issue("default", "robot", {"audiences": ["vault"]})
    assert await refused(tokens.user_of(token)) == "Unauthorized"
    assert (await tokens.user_of(token, ("vault", "x")))[1] == ["vault"]


async def test_an_invalid_token_request_is_refused_with_the_reason(gate: Gate, tokens: ServiceAccountTokens) -> None:
    await gate.cluster.create(pod("p"))
    for spec, why in (
        ({"expirationSeconds": 5}, "must be between 600 and"),
        ({"boundObjectRef": {"kind": "Service", "name": "x"}}, "must name a Pod, a Node or a Secret"),
        ({"boundObjectRef": {"kind": "Pod", "name": "p"}}, "service account is not 'robot'"),
    ):
        assert why in await refused(tokens.issue("default", "robot", spec))
    assert "not found" in await refused(tokens.issue("default", "nobody", {}))


async def test_a_token_with_padding_or_a_list_as_its_header_is_refused(tokens: ServiceAccountTokens) -> None:
    token, _ = await tokens.issue("default", "robot", {})
    await tokens.user_of(token)
    empty_list = base64.urlsafe_b64encode(b"[ ]").decode()
    for changed in (f"{token}=", f"{empty_list}.{token.partition('.')[2]}"):
        with pytest.raises(ApiError) as caught:
            await tokens.user_of(changed)
        assert caught.value.code is Code.UNAUTHENTICATED


async def test_a_restore_revives_no_revoked_signing_key(tokens) -> None:
    kv, own = tokens._store.kv, {"key": b"/quarterdeck/token-", "range_end": b"/quarterdeck/token."}
    for generation in (9, 10):
        stolen, _ = await tokens.issue("default", "robot", {})
        assert await tokens.user_of(stolen)
        snapshot = (await kv.range(etcd.RangeRequest(**own))).kvs
        tokens.keys.revocations = partial(Revocations, {SIGNING_KEYS: generation})
        assert await refused(tokens.user_of(stolen)) == "Unauthorized"
        await kv.delete_range(etcd.DeleteRangeRequest(**own))
        for one in snapshot:
            await kv.put(etcd.PutRequest(key=one.key, value=one.value))
        assert await refused(tokens.user_of(stolen)) == "Unauthorized"


async def test_a_pods_token_names_its_node_and_outlives_it(gate: Gate, tokens: ServiceAccountTokens) -> None:
    node = await gate.cluster.create(Node(metadata={"name": "n1"}))
    made = pod("p")
    made.spec.serviceAccountName, made.spec.nodeName = "robot", "n1"
    await gate.cluster.create(made)
    spec = {"boundObjectRef": {"kind": "Pod", "name": "p"}}
    before, _ = await tokens.issue("default", "robot", spec)
    await gate.cluster.api.delete(pb.DeleteRequest(resource="nodes", name="n1"))
    after, _ = await tokens.issue("default", "robot", spec)
    for token, uid in ((before, (node.metadata.uid,)), (after, None)):
        user, _ = await tokens.user_of(token)
        assert user.extra["authentication.kubernetes.io/node-name"] == ("n1",)
        assert user.extra.get("authentication.kubernetes.io/node-uid") == uid
