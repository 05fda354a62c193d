"""Helpers that ``test_members_client`` shares with other test files."""

from __future__ import annotations

from controlplane.base.clock import ManualClock


class Impatient(ManualClock):
    """A clock whose sleeps return at once and advance the time."""

    async def sleep(self, seconds: float) -> None:
        self.advance(seconds)
