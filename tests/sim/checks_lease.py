"""The invariants of leases: a lease never ends early, and always ends some time.

This module records when each lease was granted, renewed, revoked on request, and removed, in virtual time, which no
replica sees. The lifetime of a lease begins when the request for it was *sent*, because the client counts its TTL from
there. The model checks that all keys of a lease are deleted in one revision together with it.
"""

from __future__ import annotations

from dataclasses import dataclass

from tests.sim.violation import ViolationError

__all__ = ["LeaseChecks"]

#: The maximum rate by which the replicas' clocks are too fast.
_CLOCK_RATE = 0.0011
#: The maximum time from a lease's end to the log entry that removes it: a tick, a lost proposal and its retry, and a
#: commit.
_SLACK_S = 4.0


@dataclass(slots=True)
class _Life:
    ttl_s: float
    promised_from: float
    #: The latest time at which any replica may have renewed the lease.
    renewed_until: float
    gone_at: float | None = None
    asked_for: bool = False


class LeaseChecks:
    """The leases of a run."""

    def __init__(self) -> None:
        self._lives: dict[int, _Life] = {}
        #: Leases that were removed before their clients received the grant.
        self._gone_early: dict[int, float] = {}
        self._led_since = 0.0
        #: A leader that was paused expires no lease before this time.
        self._listens_until = 0.0
        self._replaced_at = -1.0
        self.expired = 0
        self.renewed = 0

    def leader_began(self, now: float) -> None:
        """Record a new leader, which restarts the timers of all leases."""
        self._led_since = max(self._led_since, now)

    def leader_paused(self, now: float, seconds: float) -> None:
        """Record a pause of a leader. If it still leads afterwards, it waits as long again for late renewals."""
        self._listens_until = max(self._listens_until, now + 2 * seconds)

    def granted(self, lease: int, ttl_s: int, sent_at: float, now: float, *, there: bool = True) -> None:
        """Record that a client has received its lease. ``there``: whether the store still has it; a restore may have
        removed it meanwhile."""
        self._lives[lease] = life = _Life(ttl_s, sent_at, now, gone_at=self._gone_early.pop(lease, None))
        if not there and life.gone_at is None and sent_at <= self._replaced_at:
            life.gone_at, life.asked_for = self._replaced_at, True
        self._never_early(lease, life)

    def renewal_sent(self, lease: int, may_act_until: float) -> None:
        """Record that a renewal was sent. A replica may handle it until the given time at the latest."""
        life = self._lives[lease]
        life.renewed_until = max(life.renewed_until, may_act_until)

    def renewal_answered(self, lease: int, ttl_s: int, sent_at: float) -> None:
        life = self._lives[lease]
        if ttl_s:
            self.renewed += 1
            life.promised_from = max(life.promised_from, sent_at)
            self._never_early(lease, life)
        elif life.gone_at is None:
            raise ViolationError(f"lease {lease:x} was said to be gone and is not")

    def gone(self, lease: int, now: float, *, asked_for: bool) -> None:
        """Record that the revocation of a lease was applied."""
        life = self._lives.get(lease)
        if life is None:
            self._gone_early[lease] = now
            return
        life.gone_at, life.asked_for = now, asked_for
        self.expired += not asked_for
        self._never_early(lease, life)

    def replaced(self, leases: dict[int, int], now: float) -> None:
        """Record that a restore replaced all leases by these (ID to TTL). Each of them starts again with its full
        TTL."""
        self._replaced_at = now
        for lease, life in self._lives.items():
            if lease not in leases and life.gone_at is None:
                life.gone_at, life.asked_for = now, True
        for lease, ttl_s in leases.items():
            self._lives[lease] = _Life(ttl_s, now, now)

    def _never_early(self, lease: int, life: _Life) -> None:
        due = life.promised_from + life.ttl_s * (1 - _CLOCK_RATE)
        if life.gone_at is not None and not life.asked_for and life.gone_at < due:
            raise ViolationError(
                f"lease {lease:x} went at {life.gone_at:.3f} s; promised at {life.promised_from:.3f} s for "
                f"{life.ttl_s} s, so not before {due:.3f} s"
            )

    def overdue(self, now: float) -> list[int]:
        """Leases that should have been removed by now."""
        return [
            lease
            for lease, life in self._lives.items()
            if life.gone_at is None
            and now > self._listens_until + _SLACK_S
            and now > max(life.renewed_until, self._led_since) + life.ttl_s * (1 + _CLOCK_RATE) + _SLACK_S
        ]

    @property
    def alive(self) -> int:
        return sum(1 for life in self._lives.values() if life.gone_at is None)
