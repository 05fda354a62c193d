"""Metrics of backups: the end of the archive, the time of the last snapshot, and failures."""

from __future__ import annotations

from prometheus_client import Counter, Gauge

ARCHIVED_INDEX = Gauge("quarterdeck_archive_index", "As leader: index of the last archived log entry.")
ARCHIVED_ENTRIES = Counter("quarterdeck_archive_entries_total", "Log entries archived by this process.")
ARCHIVED_BYTES = Counter("quarterdeck_archive_bytes_total", "Bytes of the archived log entries, before compression.")
ARCHIVE_FAILURES = Counter("quarterdeck_archive_failures_total", "Failed attempts to archive a segment.")
ARCHIVE_GAPS = Counter(
    "quarterdeck_archive_gaps_total",
    "Times that the log no longer contained the entries to archive, so that the archive has a gap.",
)
SNAPSHOT_LAST_SUCCESS = Gauge(
    "quarterdeck_backup_last_success_timestamp_seconds",
    "Time at which the last known snapshot of this cluster was saved, in seconds since 1970; 0 if none is known.",
)
SNAPSHOT_BYTES = Gauge("quarterdeck_backup_last_bytes", "Size of the last snapshot that this process saved.")
SNAPSHOT_SECONDS = Gauge("quarterdeck_backup_last_duration_seconds", "Time to save the last snapshot.")
SNAPSHOT_FAILURES = Counter("quarterdeck_backup_failures_total", "Scheduled snapshots that could not be saved.")
