"""The options of a run, which its seed determines: sizes, speeds and kinds of faults.

All options are in one object, so that a failure can print them and a test can change a single one.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, fields, replace
from pathlib import Path

from controlplane.base.rand import SeededRand

__all__ = ["FAULTS", "Options", "draw", "past_failure"]

#: All kinds of faults, by their names for ``--without``.
FAULTS = (
    "crash",  # kill -9 of one replica, mostly the leader
    "power",  # a crash also stops the machine, which loses unsynced data
    "ambush",  # all replicas crash at once, right after an acknowledgement
    "pause",  # SIGSTOP
    "break",  # connections break
    "cut",  # one direction between two replicas is cut
    "isolate",  # one replica is isolated, in both directions or in one
    "leader",  # the leader is isolated in the same way
    "ring",  # each replica reaches only its neighbours in a chain
    "flap",  # a link breaks and recovers many times
    "deaf",  # clients cannot hear a replica, or it cannot hear them
    "eio",  # a sync or another disk operation fails
    "enospc",  # a disk is full for a while
    "rot",  # a bit flips in the log or a snapshot of a stopped minority
    "wall",  # the wall clock is changed
    "transfer",  # the leadership is transferred
    "members",  # members are added and removed
    "compact",  # history is compacted
    "duplicate",  # frames are duplicated
    "stop",  # SIGTERM to one replica, mostly the leader, which transfers its leadership and stops
    "slow",  # every operation of some disks takes more than 250 ms for a while
    "throttle",  # one replica or all get only a part of a core for a while, and have a long step
)

#: Faults that need a second replica: for a link, or as a survivor when one replica is lost for good.
_OF_SEVERAL = frozenset({"break", "cut", "isolate", "leader", "ring", "flap", "rot", "members"})


@dataclass(frozen=True, slots=True)
class Options:
    """The options of one run. Times are virtual seconds unless the name says otherwise."""

    size: int = 3
    faults: frozenset[str] = frozenset()
    faults_s: float = 5.0
    intensity_s: float = 0.3
    snapshot_entries: int = 1_000
    catch_up_entries: int = 9
    snapshot_chunk_bytes: int = 65_536
    catch_up_bytes_per_s: int = 64 << 20
    inflight_entries_max: int = 2
    delay_max_s: float = 0.005
    slow_share: float = 0.0
    sync_min_s: float = 0.0002
    sync_max_s: float = 0.004
    clients: int = 3
    watchers: int = 2
    lease_clients: int = 0
    #: Whether a client also records a history like that of a real run. Not in runs with compaction, which the rules for
    #: such histories do not support.
    recorded: bool = False
    think_s: float = 0.05
    down_max_s: float = 0.5
    #: The share of duplicated frames, in runs with such frames.
    duplicate_share: float = 0.1
    #: The number of restores to an earlier state. 0 if a history is recorded, because the rules for such histories do
    #: not support restores.
    restores: int = 0
    #: The number of users whose permissions change; 0: authentication stays off. 0 in runs with restores, which also
    #: replace the users.
    users: int = 0
    #: The number of clients that read ranges, including old revisions and reads from a single replica.
    readers: int = 0
    #: Whether replicas compare their state hashes.
    compared: bool = False
    #: Whether the replicas count as busy all the time, so that a leader spaces its entries.
    busy: bool = False
    #: The period of history that the replicas keep in automatic compactions; 0: they never compact.
    retention_s: float = 0.0
    #: Whether watchers use the Watch service's streams instead of the control plane's interface inside a replica.
    streams: bool = False

    def line(self) -> str:
        """The options as text, for the report of a failure."""
        shown = {f.name: getattr(self, f.name) for f in fields(self)}
        shown["faults"] = ",".join(sorted(self.faults))
        return " ".join(f"{name}={value}" for name, value in shown.items())


def draw(seed: int) -> Options:
    """Choose the options of a seed. The same seed always gives the same options."""
    rand = SeededRand(f"options {seed}")

    def pick(*values: float) -> float:
        return values[rand.randint(0, len(values) - 1)]

    faults = {name for name in FAULTS if name not in ("slow", "throttle") and rand.random() < 0.4}
    # A new fault gets its own random source, so that the seeds which tests name keep their other options.
    if SeededRand(f"slow {seed}").random() < 0.4:
        faults.add("slow")
    if SeededRand(f"throttle {seed}").random() < 0.2:
        faults.add("throttle")
    if rand.random() < 0.5:
        faults.add("crash")
    if "members" in faults:
        # rot removes one replica for good, and a new member may never start: the remaining two of four are no majority
        faults.discard("rot")
    size = int(pick(3, 3, 3, 3, 3, 3, 3, 3, 5, 5, 1))
    if size == 1:
        faults -= _OF_SEVERAL
    options = Options(
        size=size,
        faults=frozenset(faults),
        faults_s=pick(2.5, 4.0),
        intensity_s=pick(0.1, 0.3, 0.6),
        snapshot_entries=int(pick(10, 20, 60, 1_000)),
        catch_up_entries=int(pick(1, 3, 9)),
        snapshot_chunk_bytes=int(pick(512, 65_536)),
        inflight_entries_max=int(pick(1, 2, 4)),
        delay_max_s=pick(0.001, 0.005, 0.03),
        slow_share=pick(0.0, 0.02, 0.1),
        sync_max_s=pick(0.001, 0.004, 0.04),
        clients=rand.randint(2, 5),
        watchers=rand.randint(1, 3),
        lease_clients=int(pick(0, 0, 1)),
        recorded="compact" not in faults and rand.random() < 0.4,
        think_s=pick(0.005, 0.03, 0.1),
        down_max_s=pick(0.2, 0.5, 1.5),
        duplicate_share=pick(0.02, 0.2, 0.5),
    )
    if not options.recorded and rand.random() < 0.25:
        options = replace(options, restores=rand.randint(1, 2))
    elif rand.random() < 0.25:
        options = replace(options, users=2)
    options = replace(
        options,
        readers=rand.randint(0, 2),
        compared=rand.random() < 0.5,
        retention_s=pick(0.0, 0.5, 1.0) if "compact" in faults else 0.0,
        streams=rand.random() < 0.7,
        busy=rand.random() < 0.3,
    )
    if rand.random() < 0.15:  # each write follows the last one so soon that a leader holds commit notices back
        options = replace(options, delay_max_s=0.0003, sync_max_s=0.0005, think_s=0.001, clients=2, faults_s=1.5)
    return options


def past_failure(path: Path) -> tuple[int, Options]:
    """Read the seed and the options from a file of the corpus. The file contains all options, so later changes of
    :func:`draw` do not affect it."""
    entry = json.loads(path.read_text(encoding="utf-8"))
    options = {**entry["options"], "faults": frozenset(entry["options"]["faults"])}
    return int(entry["seed"]), Options(**options)
