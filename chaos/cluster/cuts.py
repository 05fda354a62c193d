"""Links that a user cuts by hand in ``qd console``, outside of a chaos run.

They are on the same undo list as the faults of runs, as the fault ``partition``. So a run refuses to start while a link
is cut, and ``qd chaos heal`` repairs the links after the console has exited.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from chaos.cluster.links import directed, links_of
from chaos.cluster.undo import Entry, Injection, Undo, UndoList, only_one
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.qd.local_cluster import hints
from controlplane.qd.local_cluster.cluster import LocalCluster

__all__ = ["LinkCuts"]

_BY: Final = "console"
_FAULT: Final = "partition"


class LinkCuts:
    """The links that were cut by hand in the cluster of a folder. :meth:`cut` and :meth:`mend` block for a moment."""

    def __init__(self, root: Path, rand: Rand) -> None:
        self._root = root
        self._rand = rand

    def missing(self) -> str:
        """Return the reason why links cannot be cut here and what to do about it. The result is empty if they can be
        cut."""
        links = links_of(LocalCluster.open(self._root))
        if links is None:
            return (
                "The links of this cluster cannot be cut, because its processes share one loopback address. To "
                f"add network links and keep the data: {hints.start(hosts='links')}"
            )
        return links.missing("cut") or ""

    def cut(self, one: str, other: str) -> str:
        """Cut the link between two processes, in both directions. Return a description of what was done.

        Raises:
            ConfigError: there is no such link, or a chaos run is active.
            FaultError: the link could not be cut.
        """
        if why := self.missing():
            raise ConfigError(why)
        links = links_of(LocalCluster.open(self._root))
        both = directed([one], [other], "both")
        if links is None or not both or not all(map(links.exists, both)):
            raise ConfigError(f"there is no link between {one[:64]} and {other[:64]}")
        with only_one(self._root / "chaos"):
            undo = UndoList(self._root / "chaos")
            if _between(undo, one, other):
                return f"the link between {one} and {other} is already cut"
            token = f"{_FAULT}-{self._rand.token(4).hex()}"
            says = f"the link between {one} and {other} is cut"
            args = {"token": token, "links": [list(link) for link in both], "figures": {}, "down": [], "cuts": True}
            undone_by = (Undo(_FAULT, {"token": token}),)
            entry = undo.add(_BY, Injection(_FAULT, (one, other), args, undone_by, quorum_lost=False, says=says))
            try:
                links.inject(token, "cut", both, {})
            except BaseException:
                links.undo(token)
                undo.remove(entry)
                raise
        return says

    def mend(self, one: str, other: str) -> str:
        """Repair a link that was cut by :meth:`cut`. Return a description of what was done.

        Raises:
            ConfigError: a chaos run is active.
            FaultError: the link could not be repaired.
        """
        with only_one(self._root / "chaos"):
            undo = UndoList(self._root / "chaos")
            links = links_of(LocalCluster.open(self._root))
            found = _between(undo, one, other)
            for entry in found:
                if links is not None:
                    links.undo(entry.injection.args["token"])
                undo.remove(entry)
        return (
            f"the link between {one} and {other} is restored"
            if found
            else f"the link between {one} and {other} was not cut"
        )

    def now(self) -> list[tuple[str, str, str]]:
        """Return the links that are cut now: the two ends, and a line for people."""
        entries = [entry for entry in UndoList(self._root / "chaos").entries if entry.by == _BY]
        return [(*entry.injection.victims[:2], entry.injection.says) for entry in entries]  # type: ignore[misc]


def _between(undo: UndoList, one: str, other: str) -> list[Entry]:
    return [entry for entry in undo.entries if entry.by == _BY and set(entry.injection.victims) == {one, other}]
