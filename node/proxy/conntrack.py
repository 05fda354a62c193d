"""Ends the connections that the kernel would keep sending to endpoints that are gone. All functions block.

The kernel sends all packets of a connection to the endpoint of its first packet.

- A UDP client that always uses the same socket, such as a resolver, would never reach another endpoint.
- A TCP connection ends with its pod, unless the pod's machine is silent. Then the client would repeat its packets, or
  wait for an answer, for many minutes.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping

from controlplane.network.conntrack import Address, TrackedConnection, connections, forget, mark_closed, open_netlink
from controlplane.network.tickle import open_raw, tickle
from node.proxy.nft_rules import RESET_MARK
from node.proxy.silence import SilentMachines

__all__ = ["end_lost_connections", "forget_streams", "open_netlink"]


def forget_streams(frontends: Mapping[Address, frozenset[Address]], connect: Callable[[], socket.socket]) -> int:
    """Remove the UDP streams to these frontends whose endpoint is not in the frontend's set. Return their number.

    Raises:
        OSError: the kernel has refused the request.
    """
    with connect() as sock:
        streams = connections(sock, socket.IPPROTO_UDP)
        stale = [one for one in streams if one.target in frontends and one.endpoint not in frontends[one.target]]
        for stream in stale:
            forget(sock, stream)
    return len(stale)


def end_lost_connections(now: SilentMachines, before: SilentMachines, connect: Callable[[], socket.socket]) -> int:
    """Deal with the TCP connections to silent machines. Return the number of connections that were moved or reset.

    - A connection to a Service that was never answered is forgotten. The client repeats its first packet after a
      second, and the rules then choose another endpoint.
    - An open connection to a dead machine's pod is marked, so that the rules reset it at the client's next packet. A
      tickle provokes that packet.
    - An open connection to a machine that answers again gets only a tickle, because the machine may have rebooted.

    Other connections to a machine's own address are left alone. They belong to programs such as ``ssh``.

    Raises:
        OSError: the kernel has refused a request.
    """

    def is_ours(one: TrackedConnection) -> bool:
        return one.endpoint != one.target or now.is_pod(one.endpoint[0]) or before.is_pod(one.endpoint[0])

    with connect() as sock:
        found = [one for one in connections(sock, socket.IPPROTO_TCP) if one.is_open or not one.is_answered]
        silent = [one for one in found if now.is_silent(one.endpoint[0]) and is_ours(one)]
        unanswered = [one for one in silent if not one.is_answered and one.endpoint != one.target]
        lost = [one for one in silent if one.is_open and now.is_dead(one.endpoint[0])]
        for connection in unanswered:
            forget(sock, connection)
        for connection in lost:
            mark_closed(sock, connection, RESET_MARK)
    back = [one for one in found if before.is_silent(one.endpoint[0]) and not now.is_silent(one.endpoint[0])]
    if doubtful := [*lost, *(one for one in back if one.is_open and is_ours(one))]:
        with open_raw() as raw:
            tickle(raw, ((one.client, one.target) for one in doubtful))
    return len(unanswered) + len(lost)
