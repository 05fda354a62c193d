"""Metrics of a replica's Raft part: counters and durations, under the names that etcd's dashboards and alerts use.

``etcd.metrics`` reads values of the present state, such as leader, indexes and pending writes, at each scrape.
"""

from __future__ import annotations

from prometheus_client import Counter, Gauge, Histogram

#: Buckets as in etcd: 1 ms, doubling up to 8 s.
_DISK_BUCKETS_S = tuple(0.001 * 2**n for n in range(14))

WAL_FSYNC_SECONDS = Histogram(
    "etcd_disk_wal_fsync_duration_seconds", "Seconds to write and sync the log once.", buckets=_DISK_BUCKETS_S
)
WAL_TORN_TAILS = Counter("quarterdeck_wal_torn_tails_total", "Torn ends of the log removed at start after a crash.")
WAL_TRUNCATED_ENTRIES = Counter(
    "quarterdeck_raft_log_truncated_entries_total",
    "Uncommitted log entries removed because they conflicted with the leader's log.",
)
DISK_FAILURES = Counter(
    "quarterdeck_disk_failures_total", "Times that this replica was closed because of a disk error."
)
DISK_FAILED = Gauge("quarterdeck_disk_failed", "1 while this replica is closed because of a disk error.")
DISK_FULL = Gauge("quarterdeck_disk_full", "1 while the replica's disk has less than 16 MiB or no inode free.")
DISK_RESERVE_BYTES = Gauge("quarterdeck_disk_reserve_bytes", "Bytes that the log can still write to a full disk.")
LOG_BYTES = Gauge("quarterdeck_raft_log_bytes", "Bytes of log entries held in memory.")
SNAPSHOT_SAVE_SECONDS = Histogram(
    "etcd_snap_db_save_total_duration_seconds", "Seconds to create and save one snapshot.", buckets=_DISK_BUCKETS_S
)

# -- consensus ----------------------------------------------------------------------------------------------------

PROPOSALS_FAILED = Counter(
    "etcd_server_proposals_failed_total", "Writes that were not applied on this replica in time."
)
HEARTBEAT_SEND_FAILURES = Counter(
    "etcd_server_heartbeat_send_failures_total", "Leader's messages to a peer that could not be sent."
)
INBOX_DROPPED = Counter(
    "quarterdeck_raft_inbox_dropped_total", "Messages from peers dropped because too many were waiting."
)
APPLY_SECONDS = Histogram(
    "etcd_disk_backend_commit_duration_seconds", "Seconds per step to apply committed entries to the state.",
    buckets=_DISK_BUCKETS_S,
)  # fmt: skip
SLOW_APPLY = Counter("etcd_server_slow_apply_total", "Steps in which applying entries took longer than 100 ms.")
SLOW_READ_INDEXES = Counter("etcd_server_slow_read_indexes_total", "Linearizable reads that took longer than a second.")
READ_INDEXES_FAILED = Counter("etcd_server_read_indexes_failed_total", "Linearizable reads that failed.")
ENTRY_WRITES = Histogram(
    "quarterdeck_raft_entry_writes",
    "Number of writes in one log entry.",
    buckets=(1, 2, 4, 8, 16, 32, 64, 128, 256, 512),
)
TERM = Gauge("quarterdeck_raft_term", "Raft term.")
SNAPSHOTS_INSTALLED = Counter(
    "quarterdeck_raft_snapshots_installed_total", "Snapshots received from the leader and installed."
)


def log_syncs() -> tuple[int, float]:
    """Return the number of this process's syncs of the log, and their total time in seconds."""
    (metric,) = WAL_FSYNC_SECONDS.collect()
    values = {sample.name.removeprefix(metric.name): sample.value for sample in metric.samples}
    return int(values["_count"]), values["_sum"]
