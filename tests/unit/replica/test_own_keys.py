"""The keys that sign tokens, and the front proxy's key, are encrypted like Secrets."""

from __future__ import annotations

import random
from contextlib import suppress
from types import SimpleNamespace

import pytest

from controlplane.api.access.front_proxy import FrontProxy
from controlplane.api.access.token_keys import TOKEN_KEYS, SigningKeys
from controlplane.api.stored.encrypted_store import EncryptedStore
from controlplane.api.stored.encryption_at_rest import key_name_of
from controlplane.api.stored.objects import ObjectStore
from controlplane.api.stored.storage import ENCRYPTED, prefix_end
from controlplane.base.errors import Code, StatusError
from controlplane.kube.errors import ApiError
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.replica.own_keys import OwnKeyEncryption
from tests.unit.replica.encryption_support import Owner

KEY = TOKEN_KEYS + b"000001"


class Group:
    """This replica, and another one that answers with a code."""

    def __init__(self, answer: Code, role: str) -> None:
        self._answer = answer
        self._role = role

    def serve(self, channel, handler):
        pass

    def status(self):
        return SimpleNamespace(role=self._role, member_id=1, members=[SimpleNamespace(id=2, name="r2")])

    async def call(self, *_, timeout_ms):
        if self._answer is not Code.OK:
            raise StatusError(self._answer, "no answer")


@pytest.fixture
def owner(tmp_path):
    return Owner(tmp_path)


def signing_keys(owner, *keys):
    return SigningKeys(ObjectStore(EncryptedStore(owner.cluster.kv, owner.encryption(keys))))


async def stored(owner):
    request = RangeRequest(key=b"/quarterdeck/", range_end=prefix_end(b"/quarterdeck/"))
    return {one.key: one.value for one in (await owner.cluster.kv.range(request)).kvs}


async def update(owner, *keys, answer=Code.OK, role="leader", lost=()):
    await OwnKeyEncryption(owner.cluster.kv, owner.encryption(keys), Group(answer, role), owner.cluster.clock).update(
        lost
    )


async def test_new_private_keys_never_reach_the_store_in_plain_text(owner):
    key = await signing_keys(owner, "key1=a").rsa_key()
    await FrontProxy(EncryptedStore(owner.cluster.kv, owner.encryption(["key1=a"])), owner.cluster.clock).certificate()
    values = (await stored(owner)).values()
    assert [key_name_of(value) for value in values] == ["aesgcm:key1"] * 2
    assert not any(b"PRIVATE KEY" in value for value in values)
    assert (await signing_keys(owner, "key2=b", "key1=a").rsa_key()).id == key.id


@pytest.mark.parametrize(
    ("before", "answer", "role", "after"),
    [
        ("identity", Code.OK, "leader", "aesgcm:key2"),
        ("identity", Code.OK, "follower", "identity"),
        ("identity", Code.UNAVAILABLE, "leader", "identity"),
        ("identity", Code.UNIMPLEMENTED, "leader", "identity"),
        ("key1=a", Code.UNAVAILABLE, "leader", "aesgcm:key2"),
        ("key2=b", Code.UNIMPLEMENTED, "follower", "identity"),
    ],
)
async def test_a_stored_key_gets_the_newest_encryption_that_all_replicas_can_read(owner, before, answer, role, after):
    await owner.cluster.put_raw(KEY, owner.encryption([before]).seal(KEY, b"secret"))
    await update(owner, "key2=b", "key1=a", answer=answer, role=role)
    assert key_name_of((await stored(owner))[KEY]) == after
    assert (await signing_keys(owner, "key2=b", "key1=a").named("000001")).prepared == b"secret"


@pytest.mark.parametrize("seed", range(5))
async def test_rewrites_with_failures_never_undo_a_concurrent_change(owner, seed, monkeypatch):
    chance, kv, secrets = random.Random(seed), owner.cluster.kv, [b"first"]
    await owner.cluster.put_raw(KEY, secrets[0])
    commit = kv.txn

    async def disturbed(request):
        if chance.random() < 0.3:
            secrets.append(chance.randbytes(8))
            await owner.cluster.put_raw(KEY, secrets[-1])
        if chance.random() < 0.3:
            raise StatusError(Code.UNAVAILABLE, "no leader")
        return await commit(request)

    monkeypatch.setattr(kv, "txn", disturbed)
    for _ in range(20):
        keys = chance.sample(["key1=a", "key2=b", "identity"], 3)
        with suppress(StatusError):
            await update(owner, *keys, answer=chance.choice([Code.OK, Code.UNIMPLEMENTED]), lost=["aesgcm:key1"])
        assert (await signing_keys(owner, *keys).named("000001")).prepared == secrets[-1]


async def test_a_key_that_cannot_be_decrypted_signs_nothing_and_stays_until_it_is_declared_lost(owner):
    assert not await owner.refusal("key1=a")
    await owner.cluster.put_raw(KEY, value := owner.encryption(["key1=a"]).seal(KEY, b"secret"))
    assert not value.startswith(ENCRYPTED), "0.9.0 would sign with the text of its error, which everybody knows"
    assert f"aesgcm:key1 for {KEY.decode()}" in await owner.refusal("key2=b")
    for keys in (signing_keys(owner, "key2=b"), SigningKeys(ObjectStore(owner.cluster.kv))):
        with pytest.raises(ApiError, match="cannot be decrypted"):
            await keys.named("000001")
    await update(owner, "key2=b")
    assert KEY in await stored(owner)
    await update(owner, "key2=b", lost=["aesgcm:key1"])
    assert KEY not in await stored(owner)
