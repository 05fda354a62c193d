"""Assign pod address ranges to nodes. Each node claims one /24 of the cluster's range in a transaction.

A claim is a key ``/quarterdeck/podcidrs/<cidr>`` with the node's name as value. It remains when the node is deleted, so
a node that comes back gets the same range. When no range is left, the claims of deleted nodes are reused. Two replicas
may try to claim the same range; the transaction lets only one succeed.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Awaitable, Callable, Iterator
from itertools import takewhile
from typing import Final

from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.store.kv import KVStore

__all__ = ["PODCIDR_PREFIX", "PodCIDRs"]

PODCIDR_PREFIX: Final = "/quarterdeck/podcidrs/"
_NODE_PREFIX_LEN: Final = 24
#: After this many revisions, all claims are read again. A restore adds many more.
_RECENT_REVISIONS: Final = 10_000

#: Tells whether a node with this name still exists.
NodeExists = Callable[[str], Awaitable[bool]]


class PodCIDRs:
    """Assigns each node a /24 of ``cluster_cidr``."""

    def __init__(self, kv: KVStore, cluster_cidr: str) -> None:
        self._kv = kv
        self._network = ipaddress.IPv4Network(cluster_cidr)
        self._claims = 0  # in progress
        #: The ranges that these claims have tried to take, with their nodes. Without this, all nodes that join at the
        #: same time would compete for the first free range.
        self._tried: dict[str, str] = {}
        #: The claims at a revision. Reading all of them for each new node would take minutes in a large cluster.
        self._known: dict[str, kv_pb2.KeyValue] = {}
        self._known_at = 0
        self._range_of: dict[bytes, str] = {}
        #: So many of the first ranges are among the known claims.
        self._taken = 0
        self._reading = asyncio.Lock()

    async def claim(self, node: str, exists: NodeExists) -> str:
        """The range of a node. If the node has none, it claims one.

        Raises:
            ApiError: RESOURCE_EXHAUSTED: existing nodes have claimed all ranges.
            StatusError: the store could not be reached. It is safe to call again.
        """
        self._claims += 1
        try:
            while (cidr := await self._try_claim(node, exists)) is None:
                pass
            return cidr
        finally:
            self._claims -= 1
            if not self._claims:
                self._tried.clear()

    async def _try_claim(self, node: str, exists: NodeExists) -> str | None:
        """Read the claims, and take a range. Returns None if other nodes were faster."""
        held = await self._held()
        if (own := self._range_of.get(node.encode())) is not None:
            return own
        self._taken += sum(1 for _ in takewhile(held.__contains__, self._ranges(self._taken)))
        first_free = None
        for cidr in self._ranges(self._taken):
            if cidr not in held:
                first_free = first_free or cidr
                if self._tried.setdefault(cidr, node) == node and await self._take(cidr, node, mod_revision=0):
                    return cidr
        if first_free is None:
            return await self._take_over(node, {c: kv for c, kv in held.items() if _is_range(c)}, exists)
        # Other claims have tried all free ranges, but they may have failed.
        return first_free if await self._take(first_free, node, mod_revision=0) else None

    async def reserve(self, node: str, cidr: str, exists: NodeExists) -> None:
        """Claim a range that the node got elsewhere, for example before a migration, so that no other node gets it.

        Raises:
            StatusError: the store could not be reached. It is safe to call again.
        """
        if not _is_range(cidr) or not ipaddress.IPv4Network(cidr).subnet_of(self._network):
            return
        found = (await self._kv.range(rpc_pb2.RangeRequest(key=(PODCIDR_PREFIX + cidr).encode()))).kvs
        if not found:
            await self._take(cidr, node, mod_revision=0)
        elif not await exists(found[0].value.decode(errors="replace")):
            await self._take(cidr, node, mod_revision=found[0].mod_revision)

    async def _take_over(self, node: str, held: dict[str, kv_pb2.KeyValue], exists: NodeExists) -> str | None:
        for cidr, entry in held.items():
            if not await exists(entry.value.decode(errors="replace")):
                return cidr if await self._take(cidr, node, mod_revision=entry.mod_revision) else None
        raise ApiError(
            Code.RESOURCE_EXHAUSTED,
            f"no pod range is left for node {node!r}: all {len(held)} /24 ranges of {self._network} belong to nodes; "
            "delete nodes that are gone, or start the cluster with a wider cluster range",
            reason="NoPodCIDR",
        )

    async def _held(self) -> dict[str, kv_pb2.KeyValue]:
        """The claims by range. Any client may write other keys here, so some of them may be no ranges."""
        prefix = PODCIDR_PREFIX.encode()
        end = prefix[:-1] + bytes([prefix[-1] + 1])
        async with self._reading:
            request = rpc_pb2.RangeRequest(key=prefix, range_end=end, min_mod_revision=self._known_at + 1)
            response = await self._kv.range(request)
            new = {_range_in(kv): kv for kv in response.kvs}
            # Otherwise a claim was replaced or deleted, or the store was restored.
            has_only_grown = self._known.keys().isdisjoint(new) and len(self._known) + len(new) == response.count
            if not (has_only_grown and 0 <= response.header.revision - self._known_at < _RECENT_REVISIONS):
                response = await self._kv.range(rpc_pb2.RangeRequest(key=prefix, range_end=end))
                new = {_range_in(kv): kv for kv in response.kvs}
                self._known, self._range_of, self._taken = {}, {}, 0
            self._known.update(new)
            self._known_at = response.header.revision
            for cidr in filter(_is_range, new):
                self._range_of.setdefault(new[cidr].value, cidr)
        return self._known

    async def _take(self, cidr: str, node: str, *, mod_revision: int) -> bool:
        """Claim a range if its key has this mod revision. Returns whether the node has the range afterwards, which is
        also the case if another replica has just claimed it for the same node."""
        key = (PODCIDR_PREFIX + cidr).encode()
        compare = rpc_pb2.Compare(
            key=key, target=rpc_pb2.Compare.MOD, result=rpc_pb2.Compare.EQUAL, mod_revision=mod_revision
        )
        put = rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=key, value=node.encode()))
        get = rpc_pb2.RequestOp(request_range=rpc_pb2.RangeRequest(key=key))
        response = await self._kv.txn(rpc_pb2.TxnRequest(compare=[compare], success=[put], failure=[get]))
        return response.succeeded or any(kv.value == node.encode() for kv in response.responses[0].response_range.kvs)

    def _ranges(self, skipped: int) -> Iterator[str]:
        if self._network.prefixlen >= _NODE_PREFIX_LEN:
            yield from [str(self._network)][skipped:]
            return
        first = int(self._network.network_address) >> 8
        # The first range is not used, because other programs often use addresses such as 127.128.0.1.
        for number in range(first + 1 + skipped, first + (self._network.num_addresses >> 8)):
            yield f"{number >> 16}.{number >> 8 & 255}.{number & 255}.0/{_NODE_PREFIX_LEN}"


def _range_in(claim: kv_pb2.KeyValue) -> str:
    return claim.key.decode(errors="replace").removeprefix(PODCIDR_PREFIX)


def _is_range(text: str) -> bool:
    try:
        ipaddress.IPv4Network(text)
    except ValueError:
        return False
    return True
