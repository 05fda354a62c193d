"""Helpers that ``test_grpc_client`` shares with other test files."""

from __future__ import annotations

from controlplane.base.rand import SeededRand


class FirstRand(SeededRand):
    """A random source that chooses the first endpoint and a minimal jitter."""

    def randint(self, low: int, high: int) -> int:
        return low
