"""The API's caches and watches take a large revision in slices, and show it only as a whole."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from controlplane.api.registry import kind_of_resource
from controlplane.api.stored.changes import PartialBatch
from controlplane.api.stored.encrypted_store import EncryptedStore
from controlplane.api.stored.places import ObjectKeys
from controlplane.api.stored.shared_watches import SharedWatches
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.quarterdeck.internal.v1.manager_pb2 import ChangesRequest
from controlplane.replica.changes import ChangeReader
from tests.unit.api.stored.encryption_at_rest_support import KEY, encryption, provider, rule
from tests.unit.api.support import Cluster, pod
from tests.unit.store.slices_support import shrink_slices
from tests.unit.store.support import put_op

_NAMES = [f"p{number:02}" for number in range(20)]
_DELETE_PODS = etcd.DeleteRangeRequest(key=b"/registry/pods/", range_end=b"/registry/pods0")


@pytest.fixture
async def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """A cluster with pods on two nodes. Sliced work pauses after each key."""
    cluster = await Cluster().start()
    for number, name in enumerate(_NAMES):
        await cluster.create(pod(name, node="n" if number < 3 else "other"))
    shrink_slices(monkeypatch)
    monkeypatch.setattr(CooperativeLoop, "are_over", True)
    return cluster


async def test_the_readers_of_a_shared_watch_get_all_their_changes_of_a_large_revision(cluster: Cluster) -> None:
    async def count_changes(reader: AsyncIterator[Any]) -> int:
        batch = await anext(reader)
        return len(batch) + (await count_changes(reader) if isinstance(batch, PartialBatch) else 0)

    places = ObjectKeys(kind_of_resource("pods"), "", both=False)
    watches, request = SharedWatches(cluster.kv, cluster.clock), places.watch_request(cluster.kv.revision)
    async with AsyncExitStack() as stack:
        terms = [("spec.nodeName", "n"), ("spec.nodeName", "other")]
        readers = [await stack.enter_async_context(watches.watch(term, places, request)) for term in terms]
        counts = asyncio.gather(*map(count_changes, readers))
        await asyncio.sleep(0)
        await cluster.kv.delete_range(_DELETE_PODS)
        assert await counts == [3, len(_NAMES) - 3]


async def test_an_index_follows_a_large_revision(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.api.stored.selector_index._OBJECTS_MIN", 1)
    for _ in range(3):  # the index is built once it pays
        assert await cluster.names("pods", field_selector="spec.nodeName=n") == _NAMES[:3]
    await cluster.kv.delete_range(
        etcd.DeleteRangeRequest(key=b"/registry/pods/default/p01", range_end=b"/registry/pods0")
    )
    assert await cluster.names("pods", field_selector="spec.nodeName=n") == _NAMES[:1]


async def test_a_standby_gets_a_large_revision_that_takes_longer_than_its_usual_wait(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: each request began the work again, and gave it up after 2 s."""
    give = CooperativeLoop.give

    async def give_slowly(turns: CooperativeLoop) -> None:
        cluster.clock.advance(0.1)
        await give(turns)

    monkeypatch.setattr(CooperativeLoop, "give", give_slowly)
    since = cluster.kv.revision
    await cluster.kv.delete_range(_DELETE_PODS)
    reader = ChangeReader(cluster.kv, cluster.api.served_kinds, cluster.clock)
    for _ in range(3):
        answer = await reader.read(ChangesRequest(since={"pods": since}))
        if answer.kinds:
            break
    assert (answer.revision, [one.name for kind in answer.kinds for one in kind.deleted]) == (since + 1, _NAMES)


async def test_a_watch_decrypts_all_values_of_a_large_revision(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controlplane.base.event_loop.cooperative._LARGE_BYTES", 0)
    store = EncryptedStore(cluster.kv, encryption(tmp_path, rule("secrets", provider("aesgcm", key1=KEY))))
    prefix = b"/registry/secrets/default/"
    written = await store.txn(etcd.TxnRequest(success=[put_op(prefix + name.encode(), b"plain") for name in _NAMES]))
    request = etcd.WatchCreateRequest(key=prefix, range_end=prefix + b"z", start_revision=written.header.revision)
    async with store.watch(request) as responses:
        assert [event.kv.value for event in (await anext(responses)).events] == [b"plain"] * len(_NAMES)
