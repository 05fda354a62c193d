"""Decides which objects to quarantine, from the ends of manager processes. Controllers rarely work on quarantined
objects."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Self

__all__ = ["Quarantine"]


@dataclass(frozen=True, slots=True)
class Quarantine:
    """The quarantined objects. They are named as in ``ManagerState.ended_on``: CONTROLLER|KEY.

    Attributes:
        objects: objects on which two managers in a row ended.
        suspect: the object on which the last manager ended. Empty if there was none.
    """

    objects: tuple[str, ...] = ()
    suspect: str = ""

    def after_end(self, ended_on: str) -> Self:
        """Return the quarantine after the end of an appointed manager. ``ended_on`` is the object that it worked on, or
        empty if it ended for another reason."""
        if not ended_on or ended_on != self.suspect:
            return replace(self, suspect=ended_on)
        return replace(self, objects=tuple(sorted({*self.objects, ended_on})), suspect="")

    def after_recovery(self, names: Iterable[str]) -> Self:
        """Return the quarantine after the work on these objects has ended normally."""
        return replace(self, objects=tuple(one for one in self.objects if one not in set(names)))

    def to_bytes(self) -> bytes:
        """Return the value of the key that stores the quarantine."""
        return json.dumps({"version": 1, "objects": self.objects, "suspect": self.suspect}).encode()

    @classmethod
    def of(cls, stored: bytes) -> Self:
        """Parse a stored value. Raises ValueError if :meth:`to_bytes` did not create it."""
        try:
            value = json.loads(stored)
            return cls(tuple(map(str, value["objects"])), str(value["suspect"]))
        except (KeyError, TypeError, ValueError) as error:
            raise ValueError(f"the stored value is not a list of quarantined objects: {stored[:100]!r}") from error
