"""Metrics of a replica's links to its peers, and of the fail-over that made it the leader."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily

from controlplane.raft.replica import Replica

__all__ = ["PeerMetrics"]


class PeerMetrics:
    """A collector that reads the replica at each scrape."""

    def __init__(self, raft: Replica) -> None:
        self._raft = raft

    def collect(self) -> Iterator[Metric]:
        status = self._raft.status()
        unreached = self._raft.unreached
        connected = GaugeMetricFamily(
            "quarterdeck_peer_connected",
            "1 if this member has a link to the peer. 0: the link is cut, or the peer is down.",
            labels=["member", "peer"],
        )
        for peer in status.members:
            if peer.name and peer.id != status.member_id:
                connected.add_metric([status.name, peer.name], peer.id not in unreached)
        yield connected
        pause = GaugeMetricFamily(
            "quarterdeck_failover_pause_seconds",
            "As leader: time for which the cluster took no writes before this term. Absent if that is unknown.",
        )
        end = GaugeMetricFamily(
            "quarterdeck_failover_timestamp_seconds", "As leader: end of that pause, in seconds since 1970."
        )
        if (failover := self._raft.failover) is not None:
            pause.add_metric([], failover.pause_s)
            end.add_metric([], failover.ended_ms / 1000)
        yield pause
        yield end
