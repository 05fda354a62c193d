"""What an owner sees of the installation around each restore, and the rules that judge it. No side effects."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from chaos.judge.findings import Finding, judge

__all__ = ["BackupLocation", "Installation", "OwnerRestore", "RestoreRecord", "restore_findings"]

#: The answers of the owner's commands, by subject. ``note`` is a ConfigMap of the user. ``cluster`` counts the
#: recoveries so far. ``backups`` has the values of ``_BACKUP_SETTINGS``, and is empty before the first backup.
Installation = Mapping[str, Any]

_BACKUP_SETTINGS: Final = ("location", "secret", "enabled", "schedule", "retention")

#: A backup that has begun may still reach a location for this time after the owner has chosen another location.
_LAST_WRITES_S: Final = 15.0


@dataclass(frozen=True, slots=True)
class OwnerRestore:
    """A restore, with the installation before it, after it, and at the point to which it goes back."""

    line: str
    before: Installation
    point: Installation
    after: Installation
    is_refused: bool = False
    #: The listed addresses that do not serve afterwards, and the removed addresses that still do.
    wrong_addresses: tuple[str, ...] = ()

    @property
    def takes_settings(self) -> bool:
        return "--with-settings" in self.line and not self.is_refused

    @property
    def is_recovery(self) -> bool:
        return self.line.startswith("server")

    def wanted_settings(self) -> dict[str, Any]:
        """Return the settings that the cluster must have after the restore."""
        before, point = self.before, self.point
        wanted = {name: before[name] for name in ("addresses", "rebalancer", "cordons")}
        wanted |= {name: before["backups"].get(name) for name in _BACKUP_SETTINGS}
        if self.takes_settings:
            is_same_cluster = not self.is_recovery and point["cluster"] == before["cluster"]
            wanted |= _taken_backups(before["backups"], point["backups"], is_same_cluster=is_same_cluster)
            wanted |= {name: point[name] for name in ("rebalancer", "cordons", *["addresses"] * is_same_cluster)}
        if self.is_recovery:  # the lost cluster may still use its addresses
            wanted["addresses"] = {}
        return wanted

    def changed_settings(self) -> Iterator[str]:
        """Yield the settings whose values are wrong after the restore."""
        after = {**self.after, **self.after["backups"]}
        for name, wanted in self.wanted_settings().items():
            if after.get(name) != wanted:
                yield f"`qd {self.line}` left {name} at {after.get(name)}, but it must be {wanted}"

    def revivals(self) -> Iterator[str]:
        """Yield the changes of trust that nobody has asked for."""
        before, after = self.before, self.after
        if "--new-authority" in self.line and not self.is_refused:
            if after["authority"] & (before["authority"] | self.point["authority"]):
                yield f"`qd {self.line}` trusts an old CA"
        else:
            if after["authority"] != before["authority"]:
                yield f"`qd {self.line}` changed the CA from {set(before['authority'])} to {set(after['authority'])}"
            yield from (f"`qd {self.line}` revived {name}" for name in sorted(before["revoked"] - after["revoked"]))
        if after["pod token"] and not before["pod token"]:
            yield f"`qd {self.line}` revived a service account's token"
        revived = after["tokens"] - before["tokens"]
        if self.is_recovery:  # the new machine makes tokens of its own, and may drop the old ones
            revived &= self.point["tokens"]
        elif lost := before["tokens"] - after["tokens"]:
            yield f"`qd {self.line}` dropped the join tokens {', '.join(sorted(lost))}"
        yield from (f"`qd {self.line}` revived the join token {name}" for name in sorted(revived))

    def wrong_objects(self) -> Iterator[str]:
        """Yield a message unless the user's ConfigMap has gone back. It must stay if the restore leaves it out."""
        wanted = (self.before if self.is_refused or "kube-system" in self.line else self.point)["note"]
        if self.after["note"] != wanted:
            yield f"`qd {self.line}` left the user's ConfigMap at {self.after['note']}, but it must be {wanted}"


def _taken_backups(now: Mapping[str, Any], then: Mapping[str, Any], *, is_same_cluster: bool) -> Mapping[str, Any]:
    """Return the backup settings that ``--with-settings`` changes. A replaced secret keeps its location retired."""
    if not now:
        return then
    if not then:
        return {"enabled": False}
    may_move = is_same_cluster and then["secret"] == now["secret"]
    taken = {name: then[name] for name in ("enabled", "schedule", *["location"] * may_move)}
    return taken | {"retention": tuple(map(max, now["retention"], then["retention"], strict=False))}


@dataclass(slots=True)
class BackupLocation:
    """The files that a backup location has had. Call :meth:`observe` before and after each change of ``keep_last``."""

    name: str
    #: The number of newest backups that the owner wants to keep.
    keep_last: int = 1
    #: When the owner chose another location. Infinite while this location is in use.
    retired_s: float = float("inf")
    #: The backups that ``qd backup list`` has shown, as beginnings of their paths. Other files are temporary.
    listed: set[str] = field(default_factory=set)
    #: The modification times of all files that were ever seen, and the files that exist now.
    times_s: dict[str, float] = field(default_factory=dict)
    present: set[str] = field(default_factory=set)
    deleted: set[str] = field(default_factory=set)
    #: The files that arrived while the location was retired.
    late: set[str] = field(default_factory=set)

    def observe(self, files: Mapping[str, float]) -> None:
        """Record the present files with their modification times."""
        self.times_s |= files
        self.deleted |= self.wanted() - files.keys()
        self.present = set(files)
        self.late |= {path for path, time_s in files.items() if time_s > self.retired_s + _LAST_WRITES_S}

    def wanted(self) -> set[str]:
        """Return the backups that the retention keeps for certain. Temporary files count as newer backups."""
        found = set()
        for path in self.present:
            if path.startswith(tuple(self.listed)) and not path.endswith(".json"):
                folder, time_s = path.rpartition("/")[0], self.times_s[path]
                newer = [one for one, at_s in self.times_s.items() if one.startswith(folder) and at_s >= time_s]
                if len(newer) <= self.keep_last:
                    found.add(path)
        return found


@dataclass(slots=True)
class RestoreRecord:
    """What the owner has seen in one history. ``errors`` has the failed commands and the logged tracebacks."""

    restores: list[OwnerRestore] = field(default_factory=list)
    locations: list[BackupLocation] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)


def restore_findings(record: RestoreRecord) -> list[Finding]:
    """Judge one history. It is inconclusive if no restore has succeeded."""
    restores, locations = record.restores, record.locations
    rules = {
        "restores kept the installation's settings": [text for one in restores for text in one.changed_settings()],
        "restores kept the CA, the revocations and the tokens": [text for one in restores for text in one.revivals()],
        "restores took the user's objects back": [text for one in restores for text in one.wrong_objects()],
        "exactly the listed addresses served": [
            f"after `qd {one.line}`, {text}" for one in restores for text in one.wrong_addresses
        ],
        "no backup was deleted against the owner's retention": [
            f"{one.name} lost {len(one.deleted)} backups, such as {min(one.deleted)}"
            for one in locations
            if one.deleted
        ],
        "no retired location got a new file": [
            f"{one.name} got {len(one.late)} files, such as {min(one.late)}" for one in locations if one.late
        ],
        "the owner's commands succeeded, and no process logged a traceback": record.errors,
    }
    return [judge(rule, sum(not one.is_refused for one in restores), found) for rule, found in rules.items()]
