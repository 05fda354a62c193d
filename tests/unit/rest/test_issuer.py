"""Tokens that other programs can verify, and their introduction in a cluster with replicas of an earlier release."""

from __future__ import annotations

import asyncio
import base64
import hmac
import json
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from controlplane.api.access.token_algorithm import TokenAlgorithm
from controlplane.api.access.token_keys import ALGORITHM_KEY, base64url
from controlplane.base.errors import Code, StatusError
from controlplane.kube.errors import ApiError
from controlplane.pb.etcd.rpc_pb2 import DeleteRangeRequest, RangeRequest
from controlplane.pb.quarterdeck.v1.api_pb2 import Fence
from tests.unit.api.access.access_support import ALICE
from tests.unit.api.support import Cluster
from tests.unit.rest.forwarding import Front, started

CONFIGURATION, KEYS = "/.well-known/openid-configuration", "/openid/v1/jwks"


@pytest.fixture
async def front(tmp_path: Path) -> AsyncIterator[Front]:
    async with started(tmp_path) as front:
        await front.cluster.put_raw(ALGORITHM_KEY, b"RS256")
        yield front


def decoded(part: str) -> bytes:
    return base64.urlsafe_b64decode(part + "==")


async def new_token(cluster: Cluster) -> str:
    return (await cluster.api.access.tokens.issue("default", "default", {}))[0]


async def test_a_service_account_verifies_its_token_with_the_published_key(front: Front) -> None:
    token = await new_token(front.cluster)
    front.caller, bearer = None, {"Authorization": f"Bearer {token}"}
    head, claims, signature = token.split(".")
    _, configuration = await front.ask(CONFIGURATION, headers=bearer)
    assert configuration["issuer"] == json.loads(decoded(claims))["iss"]
    assert configuration["jwks_uri"] == str(front.url(KEYS))
    (key,) = (await front.ask(KEYS, headers=bearer))[1]["keys"]
    assert json.loads(decoded(head)) == {"alg": "RS256", "kid": key["kid"], "typ": "JWT"}
    public = rsa.RSAPublicNumbers(*(int.from_bytes(decoded(key[name]), "big") for name in "en")).public_key()
    public.verify(decoded(signature), f"{head}.{claims}".encode(), padding.PKCS1v15(), hashes.SHA256())


async def test_users_need_a_role_for_discovery(front: Front) -> None:
    front.caller = ALICE
    status, refused = await front.ask(KEYS)
    assert (status, refused["message"]) == (403, f'forbidden: User "alice" cannot get path "{KEYS}"')


async def test_tokens_of_both_algorithms_are_valid_on_every_replica_until_the_keys_are_deleted() -> None:
    one = Cluster()
    other = Cluster(join=one, name="r2", seed=2)
    await one.start()
    tokens = [await new_token(one)]
    await one.put_raw(ALGORITHM_KEY, b"RS256")
    tokens.append(await new_token(one))
    assert [json.loads(decoded(token.partition(".")[0]))["alg"] for token in tokens] == ["HS256", "RS256"]
    for token in tokens:
        assert (await other.api.access.tokens.user_of(token))[0].name == "system:serviceaccount:default:default"
    await one.kv.delete_range(
        DeleteRangeRequest(key=b"/quarterdeck/token-keys/", range_end=b"/quarterdeck/token-keys0")
    )
    for token in tokens:
        with pytest.raises(ApiError, match="Unauthorized"):
            await other.api.access.tokens.user_of(token)


async def test_a_changed_token_is_refused(front: Front) -> None:
    tokens = front.cluster.api.access.tokens
    head, claims, signature = (await new_token(front.cluster)).split(".")
    key = (await tokens.keys.rsa_key()).public_jwk()
    longer = base64url(json.dumps({**json.loads(decoded(claims)), "exp": 2**40}).encode())
    changed = [f"{head}.{longer}.{signature}", f"{head}.{claims}.", f"{head}.{claims}.{signature}!"]
    for algorithm, key_id in (("HS256", key["kid"]), ("HS256", "rsa"), ("none", key["kid"])):
        signed = f"{base64url(json.dumps({'alg': algorithm, 'kid': key_id}).encode())}.{claims}"
        changed.append(f"{signed}.{base64url(hmac.digest(decoded(key['n']), signed.encode(), 'sha256'))}")
    for token in changed:
        with pytest.raises(ApiError, match="Unauthorized"):
            await tokens.user_of(token)


class Peers:
    """A group with one other replica. ``code`` is the result of calls to it."""

    code = Code.OK

    def status(self) -> Any:
        return SimpleNamespace(member_id=1, members=[SimpleNamespace(id=n, name=f"r{n}") for n in (1, 2)])

    def serve(self, channel: str, handler: object) -> None:
        pass

    async def call(self, peer: str, channel: str, payload: bytes, *, timeout_ms: int) -> bytes:
        if self.code is not Code.OK:
            raise StatusError(self.code, "no")
        return b""


async def test_rs256_is_used_only_while_no_replica_of_an_earlier_release_runs() -> None:
    cluster, peers = Cluster(), Peers()
    fence = Fence(key=b"/fence", mod_revision=await cluster.put_raw(b"/fence", b""))
    leading = asyncio.create_task(TokenAlgorithm(cluster.kv, peers, cluster.clock).run(fence))  # type: ignore[arg-type]

    async def chosen(code: Code) -> list[bytes]:
        peers.code = code
        cluster.clock.advance(1)
        for _ in range(100):
            await asyncio.sleep(0)
        return [one.value for one in (await cluster.kv.range(RangeRequest(key=ALGORITHM_KEY))).kvs]

    assert await chosen(Code.UNIMPLEMENTED) == await chosen(Code.UNAVAILABLE) == []
    assert await chosen(Code.OK) == await chosen(Code.UNAVAILABLE) == [b"RS256"]
    assert await chosen(Code.UNIMPLEMENTED) == []
    await cluster.put_raw(ALGORITHM_KEY, b"HS256")
    assert await chosen(Code.UNIMPLEMENTED) == await chosen(Code.OK) == [b"HS256"]
    leading.cancel()
    await asyncio.wait({leading})
