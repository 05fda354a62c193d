"""An event loop that jumps to its next timer instead of waiting for it."""

from __future__ import annotations

import asyncio


class VirtualLoop(asyncio.BaseEventLoop):
    """It is also the ``Clock`` of all simulated programs.

    Attributes:
        skipped_ms: time that has really passed, although no timer has run.
        error_ms: by how much the wall clock is wrong.
    """

    def __init__(self):
        super().__init__()
        self._selector = self
        self.now_s = 1_000.0
        self.skipped_ms = 0
        self.error_ms = 0

    def select(self, timeout_s):
        assert timeout_s is not None, "deadlock: no task waits for a timer"
        self.now_s += timeout_s

    def _process_events(self, events):
        """There are no sockets."""

    def time(self):
        return self.now_s

    monotonic = time
    sleep = staticmethod(asyncio.sleep)

    def wall_ms(self):
        return self.true_ms() + self.error_ms

    def true_ms(self):
        return 1_800_000_000_000 + self.skipped_ms + int(1000 * self.now_s)
