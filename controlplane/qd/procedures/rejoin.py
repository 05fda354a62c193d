"""Adds replicas of a local cluster as new members if the other members refuse them, or if their data is damaged.

Members refuse a replica after `qd recover` from another replica, after `qd member remove`, and if it returns without
its data. The replica then ends. Its old data is kept beside the new data.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import StatusError
from controlplane.client.members_client import MembersClient
from controlplane.local.processes import ProcessError
from controlplane.qd.cli_common.common import err
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.losses import is_damaged, is_refused
from controlplane.qd.procedures.waiting import Waiter, wait_replicas

__all__ = ["wait_members"]

_CHANGE_TIMEOUT_S: Final = 30.0
_RETRY_S: Final = 0.2


async def wait_members(cluster: LocalCluster, waiter: Waiter) -> None:
    """Wait until every replica is ready. Refused and damaged replicas are added as new members.

    Raises:
        ProcessError: a process ended for another reason, or the time limit was reached.
        StatusError: the members cannot be changed, for example because a majority of them is lost.
    """
    while True:
        try:
            await wait_replicas(cluster, waiter)
        except ProcessError:
            refused = [replica.name for replica in cluster.spec.replicas if _needs_replacement(cluster, replica.name)]
            if len(refused) in (0, len(cluster.spec.replicas)):
                raise
            for name in refused:
                await _rejoin(cluster, name)
        else:
            return


def _needs_replacement(cluster: LocalCluster, name: str) -> bool:
    return is_refused(cluster, name) or (is_damaged(cluster, name) and not cluster.spec.store)


async def _rejoin(cluster: LocalCluster, name: str) -> None:
    me = cluster.replica(name)
    others = [replica.client for replica in cluster.spec.replicas if replica.name != name]
    async with MembersClient(others, credentials=cluster.credentials()) as members:

        async def remove() -> None:
            for member_id in await _members_at(members, me.peer):
                await members.remove(member_id)

        async def add() -> None:
            if not await _members_at(members, me.peer):  # an earlier attempt may have succeeded without an answer
                await members.add(me.peer, learner=False)

        await _retried(remove)
        kept = cluster.set_aside(cluster.replica_dir(name))
        cluster.prepare_rejoin(name)
        await _retried(add)
    cluster.start(name)
    err.print(f"{name} joins as a new member{f'; its old data is in {kept}' if kept is not None else ''}")


async def _members_at(members: MembersClient, peer: str) -> list[int]:
    """Return the ids of the members with this peer address. A member that has not started yet has no name."""
    return [each.ID for each in await members.members() if any(url.endswith(f"//{peer}") for url in each.peerURLs)]


async def _retried(change: Callable[[], Awaitable[None]]) -> None:
    """Repeat a membership change while there is no leader yet, or while the previous change is not complete."""
    clock = SystemClock()
    deadline_s = clock.monotonic() + _CHANGE_TIMEOUT_S
    while True:
        try:
            return await change()
        except StatusError:
            if clock.monotonic() > deadline_s:
                raise
        await asyncio.sleep(_RETRY_S)
