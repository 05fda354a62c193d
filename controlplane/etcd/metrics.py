"""Metrics of the etcd API, with the names and types that etcd's dashboards and alerts use.

Counters count the requests that this replica served. :class:`StateMetrics` reads values that the store and Raft already
have when the metrics port is scraped, so that writes have no additional cost. The modules for disk and peers have their
own metrics.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from prometheus_client import REGISTRY, CollectorRegistry, Counter, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric, UnknownMetricFamily

from controlplane.base.processes.process import CheckOutcomes
from controlplane.raft.types import RaftHandle
from controlplane.store.store import Store

PUT: Final = Counter("etcd_mvcc_put_total", "Put requests served by this member.")
RANGE: Final = Counter("etcd_mvcc_range_total", "Range requests served by this member.")
DELETE: Final = Counter("etcd_mvcc_delete_total", "DeleteRange requests served by this member.")
TXN: Final = Counter("etcd_mvcc_txn_total", "Transactions served by this member.")

LEASE_GRANTED: Final = Counter("etcd_debugging_lease_granted_total", "Leases granted through this member.")
LEASE_REVOKED: Final = Counter("etcd_debugging_lease_revoked_total", "Leases revoked through this member.")
LEASE_RENEWED: Final = Counter("etcd_debugging_lease_renewed_total", "Lease renewals accepted while leading.")

INTEGRITY_COMPARED: Final = Counter(
    "quarterdeck_integrity_comparisons_total", "Comparisons of other members' state hashes with the leader's."
)
INTEGRITY_DIFFERENCES: Final = Counter(
    "quarterdeck_integrity_differences_total",
    "Comparisons in which members had different states at the same log entry.",
)

DEFRAG_SECONDS: Final = Histogram(
    "etcd_disk_backend_defrag_duration_seconds", "Time to free memory on request.",
    buckets=(0.001, 0.01, 0.1, 1, 10, 100),
)  # fmt: skip
SNAPSHOT_SECONDS: Final = Histogram(
    "etcd_disk_backend_snapshot_duration_seconds", "Time to convert a snapshot to a database file.",
    buckets=(0.01, 0.1, 1, 10, 100, 1_000),
)  # fmt: skip

#: Results of the health endpoints.
HEALTH: Final = CheckOutcomes("etcd_server")

#: Clients choose their version text freely. These limits apply to the number and length of the texts that are shown.
_CLIENT_VERSIONS_MAX: Final = 32
_CLIENT_VERSION_CHARS: Final = 32

WATCH_EVENTS: Final = Counter("etcd_debugging_mvcc_events_total", "Events sent to watchers by this member.")


_CLIENT_REQUESTS: Final = Counter(
    "etcd_server_client_requests", "Requests by the client's version and by kind, unary or stream.",
    ["type", "client_api_version"],
)  # fmt: skip
#: The series of that metric, by kind and by the client's version.
_CLIENT_SERIES: Final[dict[str, dict[str, Counter]]] = {"unary": {}, "stream": {}}

#: The watch streams that are open on this member.
WATCH_STREAMS: Final[set[object]] = set()


def count_client_request(kind: str, client_version: str) -> None:
    """Count a ``unary`` or ``stream`` request."""
    series = _CLIENT_SERIES[kind]
    version = client_version[:_CLIENT_VERSION_CHARS]
    if version not in series and len(series) >= _CLIENT_VERSIONS_MAX:
        version = "other"
    if version not in series:
        series[version] = _CLIENT_REQUESTS.labels(kind, version)
    series[version].inc()


class ClientBytes:
    """A collector for the bytes that the gRPC port has received and sent, if its server counts them."""

    def __init__(self, server: object) -> None:
        self._server = server

    def collect(self) -> Iterator[Metric]:
        """Called by the registry at each scrape."""
        received, sent = getattr(self._server, "received_bytes", None), getattr(self._server, "sent_bytes", None)
        for name, text, count in (
            ("etcd_network_client_grpc_received_bytes", "Bytes received on the client port.", received),
            ("etcd_network_client_grpc_sent_bytes", "Bytes sent on the client port.", sent),
        ):
            if count is not None:
                yield CounterMetricFamily(name, text, value=count)


class StateMetrics:
    """A collector that reads the state of one replica at each scrape.

    Args:
        store, raft: the sources of the values.
        version: the etcd release whose API this replica implements (label ``server_version``).
        quota_bytes: the quota, or 0 if there is none.
    """

    def __init__(self, store: Store, raft: RaftHandle, *, version: str, quota_bytes: int = 0) -> None:
        self._store = store
        self._raft = raft
        self._version = version
        self._quota_bytes = quota_bytes
        self._leader: str | None = None
        self._leader_term = 0
        self._leader_changes = 0
        raft.on_leadership(self._on_leadership)

    def register(self, registry: CollectorRegistry = REGISTRY) -> None:
        """Add this collector to a registry. ``registry.unregister(self)`` removes it."""
        registry.register(self)

    def collect(self) -> Iterator[Metric]:
        """Called by the registry at each scrape."""
        store, status = self._store, self._raft.status()
        self._note(status.leader, status.term)
        leads = status.leader == status.name
        learner = any(member.learner for member in status.members if member.id == status.member_id)
        for name, text, value in (
            ("etcd_server_has_leader", "1 if this member knows the leader.", status.leader is not None),
            ("etcd_server_is_leader", "1 if this member is the leader.", leads),
            ("etcd_server_is_learner", "1 if this member is a learner.", learner),
            ("etcd_server_proposals_pending", "Writes waiting on this member.", status.pending),
            ("etcd_mvcc_db_total_size_in_bytes", "Bytes of all retained versions.", store.size_bytes),
            ("etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes of all retained versions.", store.size_bytes),
            ("etcd_server_quota_backend_bytes", "Size at which writes that add data are refused.", self._quota_bytes),
            ("etcd_debugging_mvcc_current_revision", "Revision of the last applied write.", store.revision),
            ("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction.", store.compact_revision),
            ("etcd_debugging_auth_revision", "Revision of the auth store.", store.auth.revision),
            ("etcd_debugging_lease_active", "Number of existing leases.", len(store.leases)),
        ):
            yield GaugeMetricFamily(name, text, value=float(value))
        for name, text, count in (
            ("etcd_server_proposals_committed", "Log index up to which entries are committed.", status.commit_index),
            ("etcd_server_proposals_applied", "Log index up to which entries are applied.", status.applied_index),
        ):
            yield CounterMetricFamily(name, text, value=count)
        # etcd has gauges whose names end in `_total`, which Prometheus' linter forbids. So these metrics have no type.
        for name, text, count in (
            ("etcd_debugging_mvcc_keys_total", "Number of existing keys.", store.key_count),
            ("etcd_debugging_mvcc_watcher_total", "Watches open on this member.", len(store.watches)),
            (
                "etcd_debugging_mvcc_slow_watcher_total",
                "Watches with events that are not sent yet.",
                store.watches.unsynced,
            ),
            ("etcd_debugging_mvcc_watch_stream_total", "Watch streams open on this member.", len(WATCH_STREAMS)),
        ):
            yield UnknownMetricFamily(name, text, value=float(count))
        changes = CounterMetricFamily("etcd_server_leader_changes_seen_total", "Changes of leader seen by this member.")
        changes.add_metric([], self._leader_changes)
        yield changes
        for name, label, text, shown in (
            ("etcd_server_version", "server_version", "1, labelled with the etcd version of the API.", self._version),
            ("etcd_cluster_version", "cluster_version", "1, labelled with the cluster's version.", self._version[:3]),
            ("etcd_server_id", "server_id", "1, labelled with the member id in hex.", f"{status.member_id:x}"),
        ):
            family = GaugeMetricFamily(name, text, labels=[label])
            family.add_metric([shown], 1.0)
            yield family

    def _on_leadership(self, term: int, leading: bool) -> None:
        status = self._raft.status()
        self._note(status.name if leading else status.leader, term)

    def _note(self, leader: str | None, term: int) -> None:
        if leader is not None and (leader != self._leader or term != self._leader_term):
            if self._leader is not None:
                self._leader_changes += 1
            self._leader, self._leader_term = leader, term
