"""A replica does not start without the keys that its data needs, and never turns encryption off by accident."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.api.stored.encryption_at_rest import Encryption
from controlplane.kube.errors import UnavailableError
from controlplane.replica.encryption_keys import KeyCheck
from controlplane.store.key_classes import ALLOWS_UNREADABLE, ENCRYPTION_RECORD
from tests.unit.api.support import config_map
from tests.unit.replica.encryption_support import Owner


@pytest.fixture
def owner(tmp_path: Path) -> Owner:
    return Owner(tmp_path)


@pytest.mark.parametrize("keys", [(), ("identity",), ("key2=b", "identity"), ("key1=b",)], ids=str)
async def test_a_replica_without_the_key_of_one_secret_does_not_start(owner: Owner, keys: tuple[str, ...]) -> None:
    assert not await owner.refusal("key1=a")
    await owner.store("key1=a", "payroll")
    revision = owner.cluster.kv.revision
    assert "aesgcm:key1 for /registry/secrets/default/payroll" in await owner.refusal(*keys)
    assert owner.cluster.kv.revision == revision
    assert not await owner.refusal("key2=b", "key1=a")


async def test_data_of_an_earlier_release_needs_its_keys_too(owner: Owner) -> None:
    await owner.store("key1=a", "a", "b")
    assert "aesgcm:key1" in await owner.refusal()


async def test_plain_secrets_need_the_provider_identity(owner: Owner) -> None:
    await owner.store("identity", "a")
    assert "identity for /registry/secrets/default/a" in await owner.refusal("key1=a")
    assert not await owner.refusal("key1=a", "identity")


@pytest.mark.parametrize("stray", ["other=x", "key1=x", "identity"])
@pytest.mark.parametrize("keys", [(), ("key1=a",)], ids=str)
async def test_one_stray_value_stops_no_replica(owner: Owner, keys: tuple[str, ...], stray: str) -> None:
    assert not await owner.refusal(*keys)
    await owner.store(stray, "stray")
    assert not await owner.refusal(*keys)


async def test_a_cluster_without_encryption_gets_no_record(owner: Owner) -> None:
    revision = owner.cluster.kv.revision
    assert not await owner.refusal()
    assert owner.cluster.kv.revision == revision


async def test_encryption_is_turned_off_only_by_a_file_that_says_so(owner: Owner) -> None:
    assert not await owner.refusal("key1=a")
    assert "would store secrets unencrypted" in await owner.refusal()
    assert "would store secrets unencrypted" in await owner.refusal("key1=a", resource="configmaps")
    assert not await owner.refusal("identity", "key1=a", resource="*.*")
    assert not await owner.refusal()


async def test_a_lost_key_is_given_up_once_and_only_by_its_name(owner: Owner) -> None:
    assert not await owner.refusal("key1=a")
    await owner.store("key1=a", "a", "b")
    assert "--lost-encryption-keys=aesgcm:key1;" in await owner.refusal("key1=b", lost=["aesgcm:other"])
    assert not await owner.refusal("key1=b", lost=["aesgcm:key1"])
    assert not await owner.refusal("key1=b")
    assert "aesgcm:key1" in await owner.refusal("key2=c"), "the new key of the same name is protected"


async def test_a_restore_that_allows_unreadable_objects_gives_up_only_the_missing_keys(owner: Owner) -> None:
    await owner.store("old=a", "a", "b")
    await owner.store("new=b", "c")
    await owner.cluster.put_raw(ENCRYPTION_RECORD.keys[0], ALLOWS_UNREADABLE)
    assert not await owner.refusal("new=b")
    assert not await owner.refusal("new=b")
    assert "lacks: aesgcm:new for" in await owner.refusal()


async def test_a_replica_without_its_keys_writes_nothing_before_it_stops(owner: Owner) -> None:
    cluster = await owner.cluster.start()
    await owner.store("key1=a", "a", "b")
    cluster.api.store.before_write = KeyCheck(cluster.kv, Encryption({}), (), cluster.clock).before_write
    with pytest.raises(UnavailableError, match="aesgcm:key1"):
        await cluster.create(config_map("a"))
