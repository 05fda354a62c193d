"""Random generators that are passed in as arguments. Only this module asks the system for random bytes."""

from __future__ import annotations

import os
import random
from typing import Protocol
from uuid import UUID

__all__ = ["Rand", "SeededRand", "SystemRand", "new_uuid"]


class Rand(Protocol):
    """A source of random values."""

    def random(self) -> float:
        """Return a float in [0, 1)."""
        ...

    def randint(self, low: int, high: int) -> int:
        """Return an integer in [low, high]."""
        ...

    def token(self, n_bytes: int) -> bytes:
        """Return random bytes for identifiers. Use them for secrets only if the source is the system's generator."""
        ...


class SystemRand:
    """Random values that differ in every process. Only :meth:`token` asks the system for each value, so the numbers of
    the other methods must not become secrets."""

    def __init__(self) -> None:
        self._random = random.Random()  # noqa: S311 - for jitter, names and choices

    def random(self) -> float:
        return self._random.random()

    def randint(self, low: int, high: int) -> int:
        return self._random.randint(low, high)

    def token(self, n_bytes: int) -> bytes:
        return os.urandom(n_bytes)


class SeededRand:
    """A generator for tests and the simulator. It returns the same values for the same seed."""

    def __init__(self, seed: int | str) -> None:
        self._random = random.Random(seed)  # noqa: S311 - reproducible on purpose

    def random(self) -> float:
        return self._random.random()

    def randint(self, low: int, high: int) -> int:
        return self._random.randint(low, high)

    def token(self, n_bytes: int) -> bytes:
        return self._random.randbytes(n_bytes)


def new_uuid(rand: Rand) -> str:
    """Return a random UUID (version 4) as text."""
    return str(UUID(bytes=rand.token(16), version=4))
