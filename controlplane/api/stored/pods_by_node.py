"""List the pods of one node without reading the pods of all other nodes.

Every kubelet, agent and simulated node lists its pods when it connects. An index of keys by node keeps the cost of such
a list independent of the size of the cluster.

Writes do not update the index, so it costs nothing while nobody lists. Instead, each list first replays the changes
since the previous one. If there are too many, or if they are compacted, the index is built again from all pods.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from controlplane.api.registry import kind_of_resource
from controlplane.api.stored import storage
from controlplane.api.stored.listing import Page, list_page
from controlplane.api.stored.objects import kv_errors, read_listed
from controlplane.api.stored.selectors import Predicate
from controlplane.base.clock import Clock
from controlplane.base.cooperative import CooperativeLoop
from controlplane.base.limits import TXN_OPS_MAX
from controlplane.kube.errors import ApiError, ExpiredError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import Event
from controlplane.store.kv import KVStore

__all__ = ["PodsByNode"]

log = logging.getLogger("quarterdeck.api")

_POD: Final = kind_of_resource("pods")
_PREFIX: Final = storage.prefix_of(_POD)
_PODS_PER_READ: Final = 250
#: Reading a pod for a new index costs about as much as replaying this many revisions.
_REVISIONS_PER_POD: Final = 2
#: Time limit of a replay. It would never end if the newest revision had no event, as after some restores of etcd.
_REPLAY_S_MAX: Final = 5.0


class PodsByNode:
    """The keys of all bound pods by node, at one revision."""

    def __init__(self, kv: KVStore, clock: Clock) -> None:
        self._kv = kv
        self._clock = clock
        self._updating = asyncio.Lock()
        #: 0 while there is no index.
        self._revision = 0
        #: The node of each pod. It is empty for a pod that is not bound.
        self._nodes: dict[bytes, str] = {}
        self._keys: dict[str, set[bytes]] = {}

    async def page(self, node: str, namespace: str, matches: Predicate, *, serializable: bool) -> Page | None:
        """The node's pods that ``matches`` accepts, as ``list_page`` returns them without a limit.

        Returns None if a compaction or a restore came in between. The caller must then examine all pods.
        """
        with kv_errors():
            newest = (await self._kv.range(etcd.RangeRequest(key=_PREFIX, serializable=serializable))).header.revision
        prefix = storage.prefix_of(_POD, namespace)
        try:
            async with self._updating:
                if self._revision < newest and not await self._replay(newest):
                    await self._build(serializable=serializable)
                revision = self._revision
                keys = sorted(key for key in self._keys.get(node, ()) if key.startswith(prefix))
            return Page(_POD, await self._read(keys, revision, matches), revision, "", 0)
        except ExpiredError:
            self._revision = 0
            return None

    async def _read(self, keys: list[bytes], revision: int, matches: Predicate) -> list[tuple[bytes, int]]:
        items: list[tuple[bytes, int]] = []
        turns = CooperativeLoop(self._clock)
        for start in range(0, len(keys), TXN_OPS_MAX):
            request = etcd.TxnRequest()
            for key in keys[start : start + TXN_OPS_MAX]:
                one = etcd.RangeRequest(key=key, revision=revision, serializable=revision <= self._kv.revision)
                request.success.add(request_range=one)
            with kv_errors():
                response = await self._kv.txn(request)
            for found in (found for answer in response.responses for found in answer.response_range.kvs):
                await turns.give()
                raw = read_listed(_POD, found)
                if raw is not None and matches(storage.decode(_POD, raw, found.mod_revision)):
                    items.append((raw, found.mod_revision))
        return items

    async def _build(self, *, serializable: bool) -> None:
        self._revision, self._nodes, self._keys = 0, {}, {}
        token = ""
        while True:
            page = await list_page(
                self._kv, _POD, "", limit=_PODS_PER_READ, continue_token=token, serializable=serializable
            )
            for pod in page.objects():
                self._set(storage.storage_key(_POD, pod.metadata.namespace, pod.metadata.name), pod.spec.nodeName)
            if not (token := page.continue_token):
                self._revision = page.revision
                return
            await asyncio.sleep(0)

    async def _replay(self, newest: int) -> bool:
        """Apply the changes up to at least ``newest``. Returns False if the index must be built again instead."""
        if not self._revision or newest - self._revision > _REVISIONS_PER_POD * len(self._nodes):
            return False
        # The watch covers all keys, because only an event of the newest revision shows that no change is missing.
        request = etcd.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=self._revision + 1)
        turns = CooperativeLoop(self._clock)
        try:
            with kv_errors():
                async with asyncio.timeout(_REPLAY_S_MAX), self._kv.watch(request) as responses:
                    async for response in responses:
                        # If this task is cancelled between two events, the index shows no revision.
                        revision, self._revision = self._revision, 0
                        for event in response.events:
                            revision = event.kv.mod_revision
                            if event.kv.key.startswith(_PREFIX):
                                await turns.give()
                                self._apply(event)
                        self._revision = revision
                        if revision >= newest or response.canceled:
                            break
        except (ApiError, TimeoutError) as error:
            log.info("event=pod_index_not_updated reason=%r", error)
        return self._revision >= newest

    def _apply(self, event: Event) -> None:
        key = event.kv.key
        if node := self._nodes.pop(key, ""):
            self._keys[node].remove(key)
            if not self._keys[node]:
                del self._keys[node]
        raw = None if event.type == Event.DELETE else read_listed(_POD, event.kv)
        if raw is not None:
            self._set(key, _POD.message.FromString(raw).spec.nodeName)

    def _set(self, key: bytes, node: str) -> None:
        self._nodes[key] = node
        if node:
            self._keys.setdefault(node, set()).add(key)
