"""The settings of consensus, and the ids of cluster and members. The settings are frozen, and the relations between
them are checked at start.

``validate`` states the allowed range of each setting, and the reason for it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass

from controlplane.base.errors import ConfigError
from controlplane.base.limits import BATCH_BYTES_MAX, FRAME_BYTES_MAX, MIB, REQUEST_BYTES_MAX
from controlplane.base.timing import default_timeouts
from controlplane.raft.types import Member

#: Most bytes around a batch in a log entry, and around the entries in a frame.
_ENVELOPE_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True)
class MemberConfig:
    """One replica, with the name and addresses that all replicas must use for it. Addresses are ``host:port``."""

    name: str
    peer: str
    client: str
    metrics: str


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """Timers and sizes of one replica's Raft. ``timeout_stretching`` stretches the timeouts while a voter is slow.

    Attributes:
        heartbeat_ms: how often a leader sends a message if it has nothing else to send. See also
            :attr:`idle_heartbeat_ms`.
        election_min_ms, election_max_ms: a follower that hears no leader for a random time between these limits stands
            for election.
        step_down_ms: a leader that gets no answers from a majority for this time steps down. It is less than
            ``election_min_ms``, so that the old leader has usually stopped before a new one can be elected.
        hasten_min_ms, hasten_max_ms: the limits of the random time if the leader's process is known to be dead.
        hastened_retry_min_ms, hastened_retry_max_ms: the limits of the random time after a split vote in such an
            election.
        append_bytes: size of the log entries in one AppendEntries message. It must exceed the size of one entry,
            because the engine would otherwise split entries.
        inflight_entries_max: most entries that are appended and not yet committed. Further writes make batches larger
            instead.
        snapshot_entries, snapshot_log_bytes: a snapshot is cut after this many entries or bytes of log. If the state is
            larger than four times ``snapshot_log_bytes``, the limits grow with it, up to eight times their value.
        catch_up_entries: entries kept in the log before a snapshot, so that a follower that was away briefly needs no
            snapshot.
        snapshot_chunk_bytes: size of one chunk of a snapshot on a peer link.
        catch_up_bytes_per_s: rate at which a leader sends snapshots, to all followers together. Writes and heartbeats
            share the links and the event loop with them. If the rate is too high, writes and heartbeats are late. If it
            is too low, replacing a lost disk takes long.
        wal_segment_bytes: size at which a segment of the log is closed and the next one begins.
        resend_ms: time after which an unanswered forwarded write or read is sent again, under the same request id.
    """

    heartbeat_ms: int = default_timeouts.RAFT_HEARTBEAT_MS
    election_min_ms: int = default_timeouts.RAFT_ELECTION_MIN_MS
    election_max_ms: int = default_timeouts.RAFT_ELECTION_MAX_MS
    step_down_ms: int = 450
    hasten_min_ms: int = 5
    hasten_max_ms: int = 35
    hastened_retry_min_ms: int = 40
    hastened_retry_max_ms: int = 120
    append_bytes: int = 8 * MIB
    inflight_entries_max: int = 2
    snapshot_entries: int = 10_000
    snapshot_log_bytes: int = 64 * MIB
    catch_up_entries: int = 2_000
    snapshot_chunk_bytes: int = MIB
    catch_up_bytes_per_s: int = 64 * MIB
    wal_segment_bytes: int = 16 * MIB
    resend_ms: int = 1_000

    @property
    def idle_heartbeat_ms(self) -> int:
        """The interval of heartbeats while nobody writes. They cause a quarter of an idle cluster's work, so every
        other one is left out if five still fit into the shortest election timeout."""
        return self.heartbeat_ms * (2 if 10 * self.heartbeat_ms <= self.election_min_ms else 1)

    @classmethod
    def of(cls, *, heartbeat_ms: int, election_min_ms: int, election_max_ms: int, snapshot_entries: int) -> RaftConfig:
        """Derive the configuration from the settings that a user may change."""
        return cls(
            heartbeat_ms=heartbeat_ms,
            election_min_ms=election_min_ms,
            election_max_ms=election_max_ms,
            step_down_ms=max(heartbeat_ms + 1, election_min_ms * 9 // 10),
            hasten_min_ms=max(1, min(5, election_min_ms // 100)),
            hasten_max_ms=max(2, min(35, election_min_ms * 7 // 100)),
            hastened_retry_min_ms=max(1, min(40, election_min_ms * 8 // 100)),
            hastened_retry_max_ms=max(3, min(120, election_min_ms * 24 // 100)),
            snapshot_entries=snapshot_entries,
            catch_up_entries=max(16, min(2_000, snapshot_entries // 5)),
            resend_ms=election_max_ms,
        )

    def validate(self) -> None:
        """Check the relations that consensus depends on.

        Raises:
            ConfigError: a value is not allowed. The message names the setting, its value and the allowed range.
        """

        def need(ok: bool, text: str) -> None:
            if not ok:
                raise ConfigError(text)

        need(self.heartbeat_ms > 0, f"heartbeat {self.heartbeat_ms} ms: want more than 0")
        need(
            self.heartbeat_ms * 3 < self.election_min_ms,
            f"election minimum {self.election_min_ms} ms: want more than three heartbeats ({3 * self.heartbeat_ms} ms)",
        )
        need(
            self.election_min_ms < self.election_max_ms,
            f"election maximum {self.election_max_ms} ms: want more than the minimum ({self.election_min_ms} ms)",
        )
        need(
            self.heartbeat_ms < self.step_down_ms < self.election_min_ms,
            f"step-down {self.step_down_ms} ms: want more than a heartbeat ({self.heartbeat_ms} ms) and less than the "
            f"election minimum ({self.election_min_ms} ms), because otherwise two leaders could overlap",
        )
        need(
            0 < self.hasten_min_ms < self.hasten_max_ms < self.election_min_ms,
            f"hastened election {self.hasten_min_ms}-{self.hasten_max_ms} ms: want a range below the election minimum",
        )
        need(
            0 < self.hastened_retry_min_ms < self.hastened_retry_max_ms < self.election_min_ms,
            f"hastened retry {self.hastened_retry_min_ms}-{self.hastened_retry_max_ms} ms: "
            f"want a range below the election minimum",
        )
        entry = BATCH_BYTES_MAX + REQUEST_BYTES_MAX + _ENVELOPE_BYTES
        need(
            self.append_bytes > entry,
            f"append size {self.append_bytes} bytes: want more than the largest log entry ({entry} bytes)",
        )
        need(
            self.append_bytes + entry <= FRAME_BYTES_MAX,
            f"append size {self.append_bytes} bytes: the append size and the largest entry together must fit into a "
            f"frame ({FRAME_BYTES_MAX} bytes)",
        )
        need(self.inflight_entries_max >= 1, f"entries in flight {self.inflight_entries_max}: want at least 1")
        need(
            1 <= self.catch_up_entries < self.snapshot_entries,
            f"catch-up entries {self.catch_up_entries}: want 1 to snapshot entries ({self.snapshot_entries})",
        )
        need(
            0 < self.snapshot_chunk_bytes <= FRAME_BYTES_MAX // 2,
            f"snapshot chunk {self.snapshot_chunk_bytes} bytes: want 1 to {FRAME_BYTES_MAX // 2}",
        )
        need(
            self.catch_up_bytes_per_s > 0,
            f"catch-up rate {self.catch_up_bytes_per_s} bytes per second: want more than 0",
        )
        need(self.resend_ms > self.heartbeat_ms, f"resend {self.resend_ms} ms: want more than a heartbeat")


def cluster_id_of(token: str, names: Iterable[str]) -> int:
    """63-bit id of a cluster, derived from the names of its founding members and the token."""
    return _id("cluster", token, *sorted(names))


def member_id_of(cluster_id: int, name: str) -> int:
    """63-bit id of a member of a cluster."""
    return _id("member", str(cluster_id), name)


def make_members(token: str, members: Iterable[tuple[str, str, str, str]]) -> tuple[int, tuple[Member, ...]]:
    """Return the cluster id, and the members sorted by id. Each input tuple is (name, peer address, client endpoint,
    metrics endpoint).

    Raises:
        ConfigError: there is no member, or a name appears twice.
    """
    rows = list(members)
    names = [row[0] for row in rows]
    if not rows:
        raise ConfigError("initial cluster: want at least one member")
    if len(set(names)) != len(names):
        raise ConfigError(f"initial cluster: a name appears twice in {', '.join(names)}")
    cluster_id = cluster_id_of(token, names)
    made = [Member(member_id_of(cluster_id, name), name, peer, client, metrics) for name, peer, client, metrics in rows]
    return cluster_id, tuple(sorted(made, key=lambda m: m.id))


def _id(*parts: str) -> int:
    digest = hashlib.sha256("\0".join(parts).encode()).digest()
    # The id has 63 bits because some etcd clients print ids as signed numbers. It is never 0, which means "none" in
    # Raft.
    return (int.from_bytes(digest[:8], "big") >> 1) or 1
