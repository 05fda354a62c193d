"""Finds the problems of a replica in readings of its own metrics, and in the round trips to its peers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import median
from typing import Final

from prometheus_client import Metric

from controlplane.diagnosis.finding import ClusterFinding

__all__ = ["EXPIRY_DAYS", "METRICS", "PERIOD_S", "READINGS_KEPT", "Reading", "of_link", "of_readings", "reading_of"]

#: A series, as its name and the value of its only label → its value.
Reading = Mapping[tuple[str, str], float]

PERIOD_S: Final = 5.0
#: An event such as a refused certificate counts as a problem for this many readings, which is 15 minutes.
READINGS_KEPT: Final = 180
#: Overload is judged by this many readings, which is a minute.
_RECENT: Final = 12

_SIZE: Final = "etcd_mvcc_db_total_size_in_bytes"
_QUOTA: Final = "etcd_server_quota_backend_bytes"
_EXPIRY: Final = "quarterdeck_certificate_expiry_timestamp_seconds"
_RELOADS: Final = "quarterdeck_certificate_reloads_total"
_LAG: Final = "quarterdeck_loop_lag_seconds_bucket"
_DROPPED: Final = "quarterdeck_raft_inbox_dropped_total"
_DIFFERENCES: Final = "quarterdeck_integrity_differences_total"
_BRAKE: Final = "quarterdeck_node_eviction_brake"
_DISK_FULL: Final = "quarterdeck_disk_full"
_RESERVE: Final = "quarterdeck_disk_reserve_bytes"
#: The metrics that a reading contains.
METRICS: Final = (_SIZE, _QUOTA, _EXPIRY, _RELOADS, _LAG, _DROPPED, _DIFFERENCES, _BRAKE, _DISK_FULL, _RESERVE)

_FULL_SHARE: Final = 0.8
EXPIRY_DAYS: Final = 14
#: A replica is slow if more than this share of its timers is later than a bucket of the histogram.
_LATE_SHARE, _LATE_S = 0.2, "0.25"
_ROUND_TRIP_S_MIN: Final = 0.1


def reading_of(metrics: Iterable[Metric]) -> Reading:
    """Convert collected metrics."""
    return {(one.name, "".join(one.labels.values())): one.value for metric in metrics for one in metric.samples}


def of_readings(name: str, readings: Sequence[Reading], now_s: float) -> Iterator[ClusterFinding]:
    """Yield the problems of the replica ``name``. ``readings`` were taken every :data:`PERIOD_S`, the newest last."""
    if not readings:
        return
    now, recent = readings[-1], readings[max(0, len(readings) - 1 - _RECENT)]

    def growth(since: Reading, metric: str, label: str = "") -> float:
        return now.get((metric, label), 0.0) - since.get((metric, label), 0.0)

    def is_late(since: Reading) -> bool:
        timers = growth(since, _LAG, "+Inf")
        return timers - growth(since, _LAG, _LATE_S) > _LATE_SHARE * timers

    if growth(readings[0], _DIFFERENCES):
        what = "two control-plane replicas had different states at one entry of the log, and the odd one has stopped"
        remedy = "Let it join again (qd join --rejoin), and keep its old data for a report"
        yield ClusterFinding("states_differ", what, remedy, critical=True)
    if now.get((_BRAKE, "")):
        what = "so many nodes are silent at once that no pod is evicted"
        yield ClusterFinding("nodes_silent", what, "Check the network between nodes and control plane", critical=True)
    if 0 < _FULL_SHARE * now.get((_QUOTA, ""), 0.0) < now.get((_SIZE, ""), 0.0):
        what = f"the store has more than {_FULL_SHARE:.0%} of its quota; a full store refuses writes"
        remedy = "Give the replicas a larger --quota-backend-bytes, or delete keys that nobody needs and compact"
        yield ClusterFinding("store_nearly_full", what, remedy)
    if now.get((_DISK_FULL, "")):
        left_mib = now.get((_RESERVE, ""), 0.0) / 2**20
        what = f"the disk of {name} is full; the replica closes when it has used its reserve ({left_mib:.0f} MiB left)"
        remedy = "Free space on that machine, or delete the pods or claims that fill the disk if nobody needs them"
        yield ClusterFinding("disk_full", what, remedy, critical=True, kind="Replica", name=name)
    if len(readings) > _RECENT and is_late(recent) and is_late(readings[-2]):
        what = f"{name} is short of processor time: its timers are often more than {_LATE_S} s late"
        yield ClusterFinding("replica_slow", what, "Stop other programs on its machine, or give it more processor time")
    if growth(recent, _DROPPED):
        what = f"{name} drops messages of its peers, because it cannot keep up"
        yield ClusterFinding("inbox_drops", what, "Check its processor and its disk")
    if growth(readings[0], _RELOADS, "refused") and not growth(readings[0], _RELOADS, "taken"):
        what = f"{name} refuses its changed certificate files, and still uses the old ones"
        yield ClusterFinding("certificate_refused", what, "Its log says what is wrong (event=certificate_refused)")
    for label, whose, remedy in (
        ("leaf", f"the certificate of {name}", "Run `qd certs renew`"),
        ("ca", "the CA", "Run `qd certs rotate`, or without machines `qd certs init --force`"),
    ):
        if (_EXPIRY, label) in now and (days := (now[_EXPIRY, label] - now_s) / 86_400) < EXPIRY_DAYS:
            when = f"expires in {days:.0f} days" if days > 0 else "has expired"
            yield ClusterFinding("certificate_expires", f"{whose} {when}", remedy)


def of_link(name: str, peer: str, round_trips_s: Sequence[float], heartbeat_s: float) -> Iterator[ClusterFinding]:
    """Yield a problem if all these round trips to a peer took longer than two heartbeats."""
    limit_s = max(_ROUND_TRIP_S_MIN, 2 * heartbeat_s)
    if min(round_trips_s) > limit_s:
        yield ClusterFinding(
            "link_slow",
            f"{peer} takes {median(round_trips_s):.2f} s to answer {name}, which delays writes and can cause elections",
            f"Check the network for delay and loss, and the processor of {peer}. If the machines are far apart, raise "
            "--heartbeat-ms and the election timeouts",
        )
