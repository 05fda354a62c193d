"""Keeps the addresses of ``qd address`` in the cluster, one key for each. All functions raise ApiError.

A cluster that was restored on other machines has none of them, because the original cluster may still use them.
"""

from __future__ import annotations

import zlib
from contextlib import suppress
from typing import Final

from controlplane.client import AlreadyExistsError, EtcdClient, NotFoundError
from controlplane.client.interface import ApiClient
from controlplane.kube.movable_addresses import ANNOTATION, NAMESPACE, MovableAddresses
from controlplane.pb.k8s.core_v1_pb2 import Event, Namespace
from controlplane.qd.machine.api_address import AddressKeys, is_movable
from controlplane.qd.machine.tokens import done

__all__ = ["add_address", "load_addresses", "publish_addresses", "remove_address", "report_move"]

_PREFIX: Final = b"/quarterdeck/addresses/"


async def load_addresses(client: AddressKeys, api_address: str) -> MovableAddresses:
    """Return all movable addresses, in the order in which they were added. The address of the API comes first."""
    answer = await client.get_prefix(_PREFIX)
    own = [one for one in answer.kvs if one.value == str(answer.header.cluster_id).encode()]
    added = [
        one.key.removeprefix(_PREFIX).decode(errors="replace") for one in sorted(own, key=lambda kv: kv.mod_revision)
    ]
    return MovableAddresses.decode(",".join([api_address if is_movable(api_address) else "", *added]))


async def add_address(client: AddressKeys, ip: str) -> None:
    cluster_id = (await client.get_prefix(_PREFIX)).header.cluster_id
    done(await client.put(_PREFIX + ip.encode(), str(cluster_id).encode()))


async def remove_address(client: EtcdClient, ip: str) -> None:
    done(await client.delete(_PREFIX + ip.encode()))


async def publish_addresses(api: ApiClient, addresses: MovableAddresses) -> bool:
    """Copy the addresses to the place where the manager and the agents read them. Return False if a new cluster does
    not have that place yet."""
    try:
        namespace = await api.get(Namespace, NAMESPACE)
    except NotFoundError:
        return False
    if namespace.metadata.annotations.get(ANNOTATION, "") != (text := addresses.encode()):
        await api.patch(Namespace, NAMESPACE, {"metadata": {"annotations": {ANNOTATION: text or None}}})
    return True


async def report_move(api: ApiClient, host: str, time_ms: int, text: str) -> None:
    """Create the Event from which the timeline learns that an address has moved to ``host``. Safe to repeat."""
    event = Event(type="Normal", reason="AddressMoved", message=text, count=1)
    event.metadata.name = f"address.{time_ms:x}{zlib.crc32(text.encode()):08x}"
    event.metadata.namespace = event.involvedObject.namespace = event.involvedObject.name = NAMESPACE
    event.involvedObject.kind, event.source.host = "Namespace", host
    event.firstTimestamp.seconds = event.lastTimestamp.seconds = time_ms // 1000
    with suppress(AlreadyExistsError):
        await api.create(event)
