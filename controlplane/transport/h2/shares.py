"""Share a server's gRPC calls, and the memory for messages that are still arriving, among its callers.

Flow control sees a call only when its message is complete, and does not count open streams. Each limit here has a
reserve for callers that hold little, so one caller cannot lock others out.
"""

from __future__ import annotations

from typing import Final

__all__ = ["SMALL_MESSAGE_BYTES", "Share", "Shares"]

#: Messages up to this size need no room.
SMALL_MESSAGE_BYTES: Final = 32 * 1024
#: The announced size of all larger messages that are arriving. A caller's first message may use a reserve of the same
#: size.
_ARRIVING_BYTES_MAX: Final = 48 * 1024 * 1024
#: The open calls of a server, the reserve beyond them, and how many calls a caller may have to use the reserve.
_CALLS_MAX: Final = 20_000
_RESERVED_CALLS: Final = 10_000
_FEW_CALLS: Final = 200


class Shares:
    """The totals of a server, and the share of each caller that has a connection."""

    def __init__(self) -> None:
        self.calls = 0
        self.arriving_bytes = 0
        self.calls_max = _CALLS_MAX
        self.arriving_bytes_max = _ARRIVING_BYTES_MAX
        self._of_caller: dict[str, Share] = {}

    def join(self, caller: str) -> Share:
        """Return the share of a caller, for one more of its connections."""
        share = self._of_caller.get(caller)
        if share is None:
            share = Share(self, caller)
            self._of_caller[caller] = share
        share.connections += 1
        return share

    def leave(self, share: Share) -> None:
        """Note that a connection has closed."""
        share.connections -= 1
        if not share.connections:
            del self._of_caller[share.caller]


class Share:
    """The calls and the arriving messages on all connections of one caller."""

    def __init__(self, total: Shares, caller: str) -> None:
        self._total = total
        self.caller = caller
        self.connections = 0
        self.calls = 0
        self.arriving_bytes = 0

    def begin_call(self) -> bool:
        """Count a call, or return False if there is no room."""
        total = self._total
        if total.calls >= total.calls_max and (
            self.calls >= _FEW_CALLS or total.calls >= total.calls_max + _RESERVED_CALLS
        ):
            return False
        self.calls += 1
        total.calls += 1
        return True

    def end_call(self) -> None:
        """Note that a counted call has ended."""
        self.calls -= 1
        self._total.calls -= 1

    def reserve(self, size: int) -> bool:
        """Count a message that has begun to arrive, or return False if there is no room."""
        total = self._total
        if total.arriving_bytes + size > total.arriving_bytes_max * (1 if self.arriving_bytes else 2):
            return False
        self.arriving_bytes += size
        total.arriving_bytes += size
        return True

    def release(self, size: int) -> None:
        """Note that a counted message is complete, or was dropped."""
        self.arriving_bytes -= size
        self._total.arriving_bytes -= size
