"""Exponential back-off. The caller sleeps for the computed delays."""

from __future__ import annotations

from controlplane.base.rand import Rand

__all__ = ["Backoff", "doubled"]


def doubled(base_s: float, times: int, cap_s: float) -> float:
    """Return ``base_s`` after it has doubled ``times`` times, but at most ``cap_s``."""
    return min(cap_s, base_s * (1 << min(times, 30)))


class Backoff:
    """Delays that double from ``base_s`` up to ``cap_s``. With ``rand``, each delay is a random value from the upper
    half of its range, so that clients that failed together do not retry together."""

    def __init__(self, rand: Rand | None = None, *, base_s: float, cap_s: float) -> None:
        self._rand = rand
        self._base_s = base_s
        self._cap_s = cap_s
        self._failures = 0

    def next_s(self, asked_s: float = 0.0) -> float:
        """Count a failure, and return the number of seconds to wait: at least the ``asked_s`` of a busy server."""
        ceiling = max(doubled(self._base_s, self._failures, self._cap_s), 2 * asked_s)
        self._failures += 1
        return ceiling if self._rand is None else ceiling * (0.5 + 0.5 * self._rand.random())

    def reset(self) -> None:
        """Reset after a success. The next failure waits about ``base_s`` again."""
        self._failures = 0
