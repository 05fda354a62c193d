"""Leases as replicated state: the granted leases, their remaining time, and their keys.

This module does not use a clock. The leader detects with its own clock that a lease has expired (``etcd.lessor``), and
proposes a command. So all replicas delete the lease's keys at the same log entry.

Listeners are called synchronously in apply, after the change, and must not write to the store.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from heapq import merge
from typing import Final

from controlplane.base.event_loop.cooperative import in_steps, steps_of

#: Memory that a lease needs, including the leader's timer.
LEASE_BYTES: Final = 512


class Lease:
    """A lease. Times are whole seconds. ``remaining_ttl_s`` is the value of the last checkpoint, or 0 if there is none,
    which means the full TTL.

    A lease ``is_rewound`` if a restore may have changed its keys. Its holder may then believe that it has a lock that
    is gone, or keep a lock alive that it has released. So the leader renews no such lease, and it expires after its
    TTL. No reply or event of apply may depend on this mark, because replicas of 0.9.0 do not have it.
    """

    __slots__ = ("_keys", "id", "is_rewound", "remaining_ttl_s", "ttl_s")

    def __init__(self, id: int, ttl_s: int, remaining_ttl_s: int = 0, is_rewound: bool = False) -> None:
        self.id = id
        self.ttl_s = ttl_s
        self.remaining_ttl_s = remaining_ttl_s
        self.is_rewound = is_rewound
        self._keys: dict[bytes, None] = {}

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The keys that are attached now, sorted."""
        return tuple(sorted(self._keys))

    @property
    def unsorted_keys(self) -> list[bytes]:
        """A copy of the keys that are attached now."""
        return list(self._keys)

    @property
    def key_count(self) -> int:
        return len(self._keys)

    def attach(self, key: bytes) -> None:
        self._keys[key] = None

    def detach(self, key: bytes) -> None:
        self._keys.pop(key, None)

    def __repr__(self) -> str:
        return f"Lease(id={self.id:x}, ttl_s={self.ttl_s}, remaining_ttl_s={self.remaining_ttl_s})"


def in_order(keys: list[bytes]) -> list[bytes]:
    """Sort keys in steps."""
    merged = merge(*[sorted(step) for step in steps_of(keys)])
    return [next(merged) for _ in in_steps(keys)]


class LeaseChangeKind(Enum):
    """Kinds of changes. RESTORED concerns all leases, the others a single one."""

    GRANTED = "granted"
    REVOKED = "revoked"
    CHECKPOINTED = "checkpointed"
    RESTORED = "restored"


@dataclass(frozen=True, slots=True)
class LeaseChange:
    """A change that listeners are told of. For RESTORED, ``lease`` is None: the whole table was replaced and must be
    read again."""

    kind: LeaseChangeKind
    lease: Lease | None


LeaseListener = Callable[[LeaseChange], None]


class Leases:
    """All leases, in order of grant."""

    def __init__(self) -> None:
        #: Index of the log entry that replaced all leases with those of a snapshot, or 0 if there was none. A decision
        #: about a lease names the epoch in which it was made, because a lease that a snapshot restored has its old id
        #: but a new lifetime.
        self.epoch = 0
        #: All leases by id. Other modules may only read this table.
        self.by_id: dict[int, Lease] = {}
        self._listeners: list[LeaseListener] = []

    def get(self, id: int) -> Lease | None:
        return self.by_id.get(id)

    def __contains__(self, id: object) -> bool:
        return id in self.by_id

    def __iter__(self) -> Iterator[Lease]:
        return iter(self.by_id.values())

    def __len__(self) -> int:
        return len(self.by_id)

    def listen(self, listener: LeaseListener) -> Callable[[], None]:
        """Call ``listener`` on every change from now on. The returned function stops this."""
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    def grant(self, id: int, ttl_s: int) -> Lease:
        lease = self.by_id[id] = Lease(id, ttl_s)
        self._tell(LeaseChangeKind.GRANTED, lease)
        return lease

    def revoke(self, id: int) -> None:
        """Remove a lease whose keys are already deleted."""
        self._tell(LeaseChangeKind.REVOKED, self.by_id.pop(id))

    def checkpoint(self, id: int, remaining_ttl_s: int) -> None:
        lease = self.by_id[id]
        lease.remaining_ttl_s = remaining_ttl_s
        self._tell(LeaseChangeKind.CHECKPOINTED, lease)

    def move(self, key: bytes, from_id: int, to_id: int) -> None:
        """Move a key from one lease to another. 0 means no lease."""
        if from_id == to_id:
            return
        if from_id and (lease := self.by_id.get(from_id)) is not None:
            lease.detach(key)
        if to_id:
            self.by_id[to_id].attach(key)

    def replace(self, leases: dict[int, Lease], epoch: int) -> None:
        """Take over the leases of a restored snapshot. The listeners stay."""
        self.by_id = leases
        self.epoch = epoch
        self._tell(LeaseChangeKind.RESTORED, None)

    def _tell(self, kind: LeaseChangeKind, lease: Lease | None) -> None:
        for listener in tuple(self._listeners):
            listener(LeaseChange(kind, lease))
