"""Writes, reads and watches share one record for each version of an object."""

from __future__ import annotations

import asyncio
import dataclasses
import gc
import json
from typing import Any

import pytest

from controlplane.api.kinds import ServedKinds
from controlplane.api.stored import storage, versions
from controlplane.base.rand import SeededRand
from controlplane.kube.errors import UnreadableError
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import Cluster, config_map

MAPS = ServedKinds().of_resource("configmaps")


def stored_value(name: str, text: str, revision: int) -> KeyValue:
    value, _ = storage.encode(MAPS, config_map(name, a=text))
    return KeyValue(key=storage.storage_key(MAPS, "default", name), value=value, mod_revision=revision)


def as_text(_kind: object, obj: Any) -> bytes:
    return f"{obj.data['a']} {obj.metadata.resourceVersion}".encode()


async def test_answer_watch_get_and_list_share_the_encodings_of_a_write(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = await Cluster().start()
    await cluster.create(config_map("first"))
    asked = api_pb2.WatchRequest(resource="configmaps", resource_version=str(cluster.kv.revision))
    monkeypatch.delattr(storage, "read")  # a replica does not check what it has encoded
    async with cluster.api.watch_batches(asked) as batches:
        waiting = asyncio.ensure_future(anext(batches))
        await asyncio.sleep(0)
        sent = api_pb2.Object(config_map=config_map("shared", a="b"))
        text = (await cluster.api.created(api_pb2.CreateRequest(object=sent))).encoding(as_text)
        (event,) = await waiting
    got = await cluster.api.stored(api_pb2.GetRequest(resource="configmaps", namespace="default", name="shared"))
    page = await cluster.api.page(api_pb2.ListRequest(resource="configmaps", namespace="default"))
    assert all(record.encoding(as_text) is text for record in (event.object, got, page.items[-1]))


async def test_a_caller_that_changes_its_message_changes_no_later_answer() -> None:
    cluster = await Cluster().start()
    (await cluster.create(config_map("mine", a="b"))).data["a"] = "changed"
    (await cluster.get("configmaps", "mine")).data["a"] = "changed"
    assert (await cluster.get("configmaps", "mine")).data == {"a": "b"}


async def test_a_dry_run_changes_no_record() -> None:
    cluster = await Cluster().start()
    made = await cluster.create(config_map("dry", a="b"))
    tried = await cluster.update(config_map("dry", a="c"), dry_run=True)
    assert (tried.data, tried.metadata.resourceVersion) == ({"a": "c"}, made.metadata.resourceVersion)
    assert await cluster.get("configmaps", "dry") == made
    assert not (await cluster.create(config_map("new"), dry_run=True)).metadata.HasField("resourceVersion")


@pytest.mark.interpreted
async def test_a_watch_releases_the_existing_objects_that_it_has_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    """A watch of a list that exceeds the caches kept the encodings of all objects, which no limit counted."""
    monkeypatch.setattr(versions, "_keep", lambda stored, is_newest: stored)
    cluster = await Cluster().start()
    for number in range(40):
        await cluster.create(config_map(f"released-{number}", a="released"))
    async with cluster.api.watch_batches(api_pb2.WatchRequest(resource="configmaps", namespace="default")) as batches:
        sent = 0
        while sent < 30:
            sent += len([event.object.encoding(as_text) for event in await anext(batches)])
        records = [one for one in gc.get_objects() if type(one) is versions.Stored and b"/released-" in one.key]
        assert sum(bool(record.encodings) for record in records) <= 16


def test_another_value_at_the_same_revision_gets_another_record() -> None:
    """After a restore, the store gives its revisions to other values."""
    assert versions.read(MAPS, stored_value("restored", "before", 5)).encoding(as_text) == b"before 5"
    assert versions.read(MAPS, stored_value("restored", "after", 5)).encoding(as_text) == b"after 5"


def test_a_changed_definition_gets_other_records() -> None:
    value = stored_value("defined", "b", 5)
    assert versions.read(MAPS, value) is not versions.read(dataclasses.replace(MAPS), value)


def test_an_announced_write_does_not_vouch_for_another_value() -> None:
    key = storage.storage_key(MAPS, "default", "announced")
    versions.announce(MAPS, key, *storage.encode(MAPS, config_map("announced")))
    for value in (b"no object", b""):
        with pytest.raises(UnreadableError):
            versions.read(MAPS, KeyValue(key=key, value=value, mod_revision=5))


def test_old_versions_of_a_large_object_do_not_evict_other_objects() -> None:
    small = versions.read(MAPS, stored_value("small", "b", 1))
    first = versions.read(MAPS, stored_value("large", "x" * 1_000_000, 2))
    for revision in range(3, 30):
        versions.read(MAPS, stored_value("large", "x" * 1_000_000, revision))
    assert versions.read(MAPS, stored_value("small", "b", 1)) is small
    assert versions.read(MAPS, stored_value("large", "x" * 1_000_000, 2)) is not first


@pytest.mark.parametrize("seed", range(3))
def test_a_record_always_shows_its_own_value_and_revision(seed: int) -> None:
    """Revisions repeat and go back, as after restores, and writes fail or return late."""
    rand = SeededRand(seed)

    def below(limit: int) -> int:
        return int(rand.random() * limit)

    for _ in range(2_000):
        name, text, revision = f"random-{below(2)}", json.dumps(below(3)), 1 + below(4)
        value, step = stored_value(name, text, revision), below(5)
        if step == 0:
            versions.retire(MAPS, value.key)
        if step in (1, 2):
            announced = versions.announce(MAPS, value.key, *storage.encode(MAPS, config_map(name, a=text)))
        record = versions.written(announced, revision) if step == 1 else versions.read(MAPS, value, is_newest=step != 3)
        assert record.encoding(as_text) == f"{text} {revision}".encode()
