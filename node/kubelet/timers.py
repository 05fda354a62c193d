"""Measures the time that has passed of a pod's deadline, grace periods and delays, across restarts of the agent.

Invariant: a jump of the wall clock does not affect a running timer. Timers use the monotonic clock, which all processes
of a boot share. After a reboot, a timer continues from its last saved value, plus the time that both clocks confirm. It
does not count the time in which the machine was off, because only the wall clock knows that time.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from pathlib import Path

from controlplane.base.clock import Clock
from node.layout import read_json, write_json

__all__ = ["PodTimers"]

log = logging.getLogger("quarterdeck.pods")


@dataclass(frozen=True, slots=True)
class _Timer:
    subject: str
    #: A time of the monotonic clock. It is negative if the timer has started before the boot.
    started_s: float


class PodTimers:
    """The timers of one pod, by name. Without a ``path``, they end with the agent."""

    def __init__(self, clock: Clock, path: Path | None = None, boot_id: str = "") -> None:
        self._clock = clock
        self._path = path
        self._boot_id = boot_id
        self._timers: dict[str, _Timer] = {}
        try:
            self._load()
        except (OSError, KeyError, TypeError, ValueError) as error:
            log.warning("event=timers_not_read path=%s why=%r", path, error)

    def elapsed_s(self, name: str, subject: str = "", *, since_ms: int = 0) -> float:
        """Return the seconds that a timer has run. Start the timer if necessary.

        Args:
            subject: what the timer measures, such as the ID of a run. The timer starts again for a new subject.
            since_ms: the wall-clock time from which a new timer counts, because no agent has measured that period. 0
                and a time in the future are unknown, so the timer counts from now.
        """
        now_s = self._clock.monotonic()
        timer = self._timers.get(name)
        if timer is None or timer.subject != subject:
            missed_ms = max(0, self._clock.wall_ms() - since_ms) if since_ms else 0
            timer = _Timer(subject, now_s - missed_ms / 1000)
            self._timers[name] = timer
            self.save()
        return max(0.0, now_s - timer.started_s)

    def save(self) -> None:
        """Save the timers. After a reboot, they continue from this moment."""
        if self._path is None:
            return
        timers = [[name, timer.subject, timer.started_s] for name, timer in self._timers.items()]
        moment = {"boot_id": self._boot_id, "saved_s": self._clock.monotonic(), "saved_ms": self._clock.wall_ms()}
        try:
            write_json(self._path, {**moment, "timers": timers})
        except OSError as error:
            log.warning("event=timers_not_saved path=%s why=%s", self._path, error)

    def _load(self) -> None:
        saved = read_json(self._path) if self._path is not None else None
        if saved is None:
            return
        now_s = self._clock.monotonic()
        saved_at_s = saved["saved_s"]
        if saved["boot_id"] != self._boot_id or saved_at_s > now_s:
            # The uptime alone proves nothing: a system container such as LXC can have the monotonic clock of its host.
            by_wall_s = max(0, self._clock.wall_ms() - saved["saved_ms"]) / 1000
            saved_at_s = now_s - min(now_s, by_wall_s)
        for name, subject, started_s in saved["timers"]:
            ran_s = saved["saved_s"] - started_s
            self._timers[name] = _Timer(subject, saved_at_s - ran_s)
