"""The signatures of tokens: other programs and replicas of 0.9.0 verify them, and tokens of 0.9.0 stay valid."""

from __future__ import annotations

import base64
import hmac
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from controlplane.api.access.token_algorithm import confirm_rs256, store_rs256
from controlplane.api.access.token_keys import TOKEN_KEYS
from controlplane.base.formats.text import base64url
from controlplane.kube.errors import ApiError
from controlplane.pb.etcd.rpc_pb2 import DeleteRangeRequest, RangeRequest
from tests.unit.api.access.access_support import ALICE
from tests.unit.api.support import Cluster
from tests.unit.rest.forwarding import Front, started

CONFIGURATION, KEYS = "/.well-known/openid-configuration", "/openid/v1/jwks"
SECRET = bytes(range(32))


@pytest.fixture
async def front(tmp_path: Path) -> AsyncIterator[Front]:
    async with started(tmp_path) as front:
        yield front


def decoded(part: str) -> bytes:
    return base64.urlsafe_b64decode(part + "==")


async def new_token(cluster: Cluster) -> str:
    return (await cluster.api.access.tokens.issue("default", "default", {}))[0]


def signed_with_hmac(header: str, claims: str, secret: bytes) -> str:
    """Sign the encoded claims as 0.9.0 does for HS256."""
    signed = f"{base64url(header.encode())}.{claims}"
    return f"{signed}.{base64url(hmac.digest(secret, signed.encode(), 'sha256'))}"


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
    await one.put_raw(TOKEN_KEYS + b"000690", SECRET)
    new = await new_token(one)
    tokens = [new, signed_with_hmac('{"alg":"HS256","kid":"000690","typ":"JWT"}', new.split(".")[1], SECRET)]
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
    (key,) = (await front.ask(KEYS))[1]["keys"]
    await front.cluster.put_raw(TOKEN_KEYS + b"000690", SECRET)
    longer = base64url(json.dumps({**json.loads(decoded(claims)), "exp": 2**40}).encode())
    changed = [f"{head}.{longer}.{signature}", f"{head}.{claims}.", f"{head}.{claims}.{signature}!"]
    changed += [f"{head}.{claims}.{signature}==", f"{head}.{claims}.\ud800"]
    for algorithm, key_id in (("HS256", key["kid"]), ("HS256", "rsa"), ("none", key["kid"])):
        changed.append(signed_with_hmac(json.dumps({"alg": algorithm, "kid": key_id}), claims, decoded(key["n"])))
    for algorithm in ("RS256", "HS512", "none"):
        changed.append(signed_with_hmac(json.dumps({"alg": algorithm, "kid": "000690"}), claims, SECRET))
    for token in changed:
        with pytest.raises(ApiError, match="Unauthorized"):
            await tokens.user_of(token)


@pytest.mark.parametrize("field", ["alg", "b64", "crit", "kid"])
@pytest.mark.parametrize("depth", [1, 2_000, 24_000])
async def test_a_header_with_nested_lists_is_refused(field: str, depth: int) -> None:
    cluster = await Cluster().start()
    await cluster.put_raw(TOKEN_KEYS + b"000690", SECRET)
    header = f'{{"alg":"HS256","kid":"000690","{field}":{"[" * depth}{"]" * depth}}}'
    with pytest.raises(ApiError, match="Unauthorized"):
        await cluster.api.access.tokens.user_of(signed_with_hmac(header, "e30", b"another secret"))


async def test_a_token_above_the_size_limit_is_refused() -> None:
    tokens = (await Cluster().start()).api.access.tokens
    token, _ = await tokens.issue("default", "default", {"audiences": [*tokens.audiences, "a" * 50_000]})
    with pytest.raises(ApiError, match="Unauthorized"):
        await tokens.user_of(token)


async def test_a_token_with_a_damaged_signature_still_names_its_issuer() -> None:
    """Otherwise the token would be ignored, and its sender would have the permissions of the client certificate."""
    cluster = await Cluster().start()
    assert cluster.api.access.tokens.has_own_issuer(await new_token(cluster) + "!")


async def test_replicas_of_0_9_0_learn_that_they_may_sign_with_rs256() -> None:
    leader = Cluster()
    other = Cluster(join=leader, name="r2")
    confirm_rs256(other.raft)
    assert await leader.raft.call("r2", "rs256-tokens", b"", timeout_ms=700) == b""
    await store_rs256(other.api.store)
    (stored,) = (await leader.kv.range(RangeRequest(key=b"/quarterdeck/token-algorithm"))).kvs
    assert stored.value == b"RS256"
