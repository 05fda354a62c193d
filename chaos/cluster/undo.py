"""The undo list: the active faults of the test cluster and how to undo them. It is on disk before a fault is injected.

The list is the file ``chaos/undo.json`` in the cluster's folder (format version 1). It is replaced atomically and
synced with its directory before :meth:`UndoList.add` returns. So a runner that dies at any moment leaves a complete
list. The list may contain a fault that was not injected yet; undoing it finds nothing to do. The lock ``chaos/lock``
allows only one run, or one undo, at a time.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.files.atomic_files import replace_file
from controlplane.base.files.private_files import open_private

__all__ = [
    "FORMAT_VERSION",
    "JSON",
    "BlockedError",
    "DeviationError",
    "Entry",
    "FaultError",
    "ImpossibleError",
    "Injection",
    "Undo",
    "UndoList",
    "only_one",
]

#: A value that JSON can represent.
JSON = Any


class FaultError(QuarterdeckError):
    """The machine or the cluster refused an operation. The message names the operation and includes the original
    error."""


class DeviationError(QuarterdeckError):
    """The cluster did not behave as the experiment expects. The message says what the experiment waited for."""


class BlockedError(DeviationError):
    """Disruption budgets kept pods on a drained node. ``detail`` has the node, the pods and the budgets."""

    def __init__(self, node: str, pods: list[str], budgets: list[str], after_s: float) -> None:
        super().__init__(
            f"after {after_s:.0f} s, the disruption budget {', '.join(budgets)} still keeps {', '.join(pods)} on {node}"
        )
        self.detail: dict[str, JSON] = {"node": node, "pods": pods, "budgets": budgets}


class ImpossibleError(QuarterdeckError):
    """The fault cannot be injected on this cluster. The message says why, and what would make it possible."""


@dataclass(frozen=True, slots=True)
class Undo:
    """One step that undoes a fault. ``args`` contain everything that another process needs to undo it."""

    fault: str
    args: Mapping[str, JSON]


@dataclass(frozen=True, slots=True)
class Injection:
    """A planned fault: its effect, its victims and the steps that undo it.

    ``quorum_lost``: with all active faults, fewer replicas than a majority will serve. ``says``: one line for people.
    ``args`` belong to the fault, except two entries that the test cluster also reads: ``down`` has the replicas that
    the fault takes out of service, and ``cuts`` says whether its ``links`` are cut.
    """

    fault: str
    victims: tuple[str, ...]
    args: Mapping[str, JSON]
    undo: tuple[Undo, ...]
    quorum_lost: bool
    says: str
    #: Nodes whose pods may disappear, and pods that may disappear ("*": all pods).
    excused: tuple[str, ...] = field(default=())


FORMAT_VERSION: Final = 1


@dataclass(frozen=True, slots=True)
class Entry:
    """An active fault. ``by`` names the run that injected it. ``until_ms`` is the wall-clock time at which its
    duration is over, if it has one."""

    id: int
    by: str
    injection: Injection
    until_ms: int | None = None


class UndoList:
    """The undo list in the folder of one cluster.

    Raises:
        ConfigError: the file cannot be read, or has another format version.
    """

    def __init__(self, folder: Path) -> None:
        self.path = folder / "undo.json"
        self._entries = self._load()
        self._last = max((entry.id for entry in self._entries), default=0)

    @property
    def entries(self) -> list[Entry]:
        """Active faults in the order in which to undo them, the newest first."""
        return list(reversed(self._entries))

    def add(self, by: str, injection: Injection, until_ms: int | None = None) -> Entry:
        """Add a fault that is about to be injected. The entry is on disk when this returns."""
        self._last += 1
        entry = Entry(self._last, by, injection, until_ms)
        self._save([*self._entries, entry])
        return entry

    def remove(self, entry: Entry) -> None:
        """Remove a fault that was undone."""
        self._save([other for other in self._entries if other.id != entry.id])

    def _save(self, entries: list[Entry]) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o711)
        saved = {"version": FORMAT_VERSION, "entries": [_written(entry) for entry in entries]}
        replace_file(self.path, json.dumps(saved, indent=1).encode())
        self._entries = entries

    def _load(self) -> list[Entry]:
        try:
            raw = json.loads(self.path.read_text(encoding="utf-8"))
            if raw["version"] != FORMAT_VERSION:
                raise ConfigError(
                    f"{self.path}: this file has format version {raw['version']}, but this program reads "
                    f"{FORMAT_VERSION}; heal the cluster with the program that injected the faults"
                )
            return [_entry(entry) for entry in raw["entries"]]
        except FileNotFoundError:
            return []
        except (OSError, KeyError, TypeError, ValueError) as error:
            raise ConfigError(
                f"{self.path} cannot be read ({error}), so it is unknown which faults must be undone"
            ) from error


def _written(entry: Entry) -> dict[str, Any]:
    """Return the entry in the file's format, where the injection is called ``strike``."""
    until = {} if entry.until_ms is None else {"until_ms": entry.until_ms}
    return {"id": entry.id, "by": entry.by, "strike": asdict(entry.injection), **until}


def _entry(raw: dict[str, Any]) -> Entry:
    injection = dict(raw["strike"])
    injection["undo"] = tuple(Undo(**undo) for undo in injection["undo"])
    for name in ("victims", "excused"):
        injection[name] = tuple(injection.get(name, ()))
    return Entry(int(raw["id"]), str(raw["by"]), Injection(**injection), raw.get("until_ms"))


@contextmanager
def only_one(folder: Path) -> Iterator[None]:
    """Hold the folder's lock, so that no other process injects or undoes faults here. The lock is released when the
    process ends.

    Raises:
        ConfigError: another process holds the lock; the message names it.
    """
    # processes of pods, which run as other users, must be able to pass through the folder
    folder.mkdir(parents=True, exist_ok=True, mode=0o711)
    with open(folder / "lock", "a+", encoding="utf-8", opener=open_private) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            file.seek(0)
            raise ConfigError(f"another chaos run is using this cluster (process {file.read().strip()})") from error
        file.truncate(0)
        file.write(f"{os.getpid()}\n")
        file.flush()
        try:
            yield
        finally:  # a process that another thread has just forked has the file too, until it starts its program
            fcntl.flock(file, fcntl.LOCK_UN)
