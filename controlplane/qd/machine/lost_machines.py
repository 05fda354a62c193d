"""Remembers which join tokens were made after the loss of a machine. Only such a token replaces it without
``--replace``.

A new token gets one key for each machine that does not answer. A machine that runs again deletes its keys. So no
clocks are compared, and a token that has replaced a machine cannot replace its successor.
"""

from __future__ import annotations

import asyncio
from typing import Final
from urllib.parse import urlsplit

from controlplane.api.nodes.agents import agent_address
from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import split_address
from controlplane.client.backup_objects import list_objects
from controlplane.client.etcd_client import EtcdClient, prefix_end
from controlplane.kube.objects import node_is_simulated
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.machine import tokens
from controlplane.qd.machine.admin import ClusterAdmin

__all__ = ["forget_loss", "note_loss", "silent_machines", "was_lost"]

_PREFIX: Final = b"/quarterdeck/lost-machines/"
_CONNECT_S: Final = 1.0
_AT_ONCE: Final = 200


def _key(name: str, token_id: str = "") -> bytes:
    return _PREFIX + f"{name}/{token_id}".encode()


async def silent_machines(admin: ClusterAdmin, role: str) -> list[str]:
    """Return the machines of a role that accept no connection. Users' agents need not have a port, and then are
    never silent. Raises ApiError."""
    members = {one.name: urlsplit(one.clientURLs[0]).netloc for one in await admin.members.members() if one.clientURLs}
    nodes = [one for one in await list_objects(admin.api, Node) if agent_address(one) and not node_is_simulated(one)]
    ports = {one.metadata.name: agent_address(one) for one in nodes if one.metadata.name not in members}
    ports |= members if role == tokens.REPLICA else {}
    turns = asyncio.Semaphore(_AT_ONCE)
    answers = await asyncio.gather(*(_is_listening(address, turns) for address in ports.values()))
    return sorted(name for name, answer in zip(ports, answers, strict=True) if not answer)


async def _is_listening(address: str, turns: asyncio.Semaphore) -> bool:
    try:
        async with turns, asyncio.timeout(_CONNECT_S):
            _, writer = await asyncio.open_connection(*split_address(address))
    except OSError, UnicodeError, ConfigError:
        return False
    writer.close()
    return True


async def note_loss(store: EtcdClient, name: str, token_id: str) -> None:
    """Let a token replace a machine. The key ends with the token's lease. Raises ApiError."""
    if (token := await store.get(tokens.PREFIX + token_id.encode())) is not None:
        tokens.done(await store.put(_key(name, token_id), b"", lease=token.lease))


async def was_lost(store: EtcdClient, name: str, token_id: str) -> bool:
    """Whether a machine has been silent since the token was made. Raises ApiError."""
    return await store.get(_key(name, token_id)) is not None


async def forget_loss(store: EtcdClient, name: str) -> None:
    """Record that a machine runs. This writes only if it was noted as lost. Raises ApiError."""
    if (await store.get_prefix(_key(name))).kvs:
        tokens.done(await store.delete(_key(name), range_end=prefix_end(_key(name))))
