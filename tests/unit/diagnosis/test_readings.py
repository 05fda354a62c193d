"""Problems that a replica finds in its own metrics."""

from __future__ import annotations

import pytest

from controlplane.diagnosis.readings import of_link, of_readings

NOW_S, DAY_S = 1_700_000_000, 86_400
LAG, EXPIRY = "quarterdeck_loop_lag_seconds_bucket", "quarterdeck_certificate_expiry_timestamp_seconds"
SIZE, QUOTA = ("etcd_mvcc_db_total_size_in_bytes", ""), ("etcd_server_quota_backend_bytes", "")
RELOADS = "quarterdeck_certificate_reloads_total"


@pytest.mark.parametrize(
    ("reading", "causes"),
    [
        ({SIZE: 70, QUOTA: 100, (LAG, "0.25"): 95, (LAG, "+Inf"): 100, (EXPIRY, "leaf"): NOW_S + 20 * DAY_S}, []),
        ({SIZE: 90, QUOTA: 0}, []),
        ({SIZE: 90, QUOTA: 100}, ["store_nearly_full"]),
        ({("quarterdeck_disk_full", ""): 1}, ["disk_full"]),
        ({(LAG, "0.25"): 50, (LAG, "+Inf"): 100}, ["replica_slow"]),
        ({(EXPIRY, "ca"): NOW_S + 3 * DAY_S}, ["certificate_expires"]),
        ({(RELOADS, "refused"): 1}, ["certificate_refused"]),
        ({(RELOADS, "refused"): 1, (RELOADS, "taken"): 1}, []),
        ({("quarterdeck_integrity_differences_total", ""): 1}, ["states_differ"]),
        ({("quarterdeck_node_eviction_brake", ""): 1}, ["nodes_silent"]),
        ({("quarterdeck_raft_inbox_dropped_total", ""): 7}, ["inbox_drops"]),
    ],
)
def test_a_reading_after_a_quiet_time(reading: dict[tuple[str, str], float], causes: list[str]) -> None:
    assert [one.cause for one in of_readings("r1", [*[{}] * 20, reading], NOW_S)] == causes


def test_old_events_and_a_slow_start_are_no_problems() -> None:
    assert list(of_readings("r1", [{(RELOADS, "refused"): 1}] * 20, NOW_S)) == []
    assert list(of_readings("r1", [{}, {(LAG, "+Inf"): 5}], NOW_S)) == []


def test_a_link_is_slow_only_if_every_round_trip_takes_longer_than_two_heartbeats() -> None:
    assert list(of_link("r1", "r2", [0.9, 0.001, 0.9], heartbeat_s=0.05)) == []
    assert list(of_link("r1", "r2", [0.2, 0.2, 0.2], heartbeat_s=0.25)) == []
    assert [one.cause for one in of_link("r1", "r2", [0.2, 0.2, 0.2], heartbeat_s=0.05)] == ["link_slow"]
