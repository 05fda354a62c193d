"""What an owner sees of the installation around each restore, and the rules that judge it. No side effects."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from chaos.judge.findings import Finding, judge

__all__ = ["BackupLocation", "Installation", "Restore", "RestoreRecord", "restore_findings"]

#: The answers of the owner's commands, by subject. ``note`` is a ConfigMap of the user. ``backups`` maps the names
#: ``location``, ``enabled``, ``schedule`` and ``retention`` to their values, and is empty before the first backup.
Installation = Mapping[str, Any]

#: A backup that has begun may still reach a location for this time after the owner has chosen another location.
_LAST_WRITES_S: Final = 15.0


@dataclass(frozen=True, slots=True)
class Restore:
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

    def changed_settings(self) -> Iterator[str]:
        """Yield the settings whose values are wrong after the restore."""
        before, point, after = ({**one, **one["backups"]} for one in (self.before, self.point, self.after))
        for name in ("location", "enabled", "schedule", "retention", "addresses", "rebalancer", "cordons"):
            allowed = [before.get(name)]
            if self.takes_settings and name not in ("location", "cordons"):
                # The snapshot's backup settings may belong to a replaced location, which must not return.
                is_optional = name in self.before["backups"] and point.get("location") != before.get("location")
                allowed = [point.get(name), *allowed * is_optional]
            if after.get(name) not in allowed:
                yield f"`qd {self.line}` left {name} at {after.get(name)}, but it must be {allowed[0]}"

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


@dataclass(slots=True)
class BackupLocation:
    """The files that a backup location has had. Call :meth:`observe` before and after each change of ``keep_last``."""

    name: str
    #: The number of newest backups that the owner wants to keep.
    keep_last: int = 1
    #: When the owner chose another location.
    retired_s: float = float("inf")
    #: The backups that ``qd backup list`` has shown, as beginnings of their paths. Other files are temporary.
    listed: set[str] = field(default_factory=set)
    #: The modification times of all files that were ever seen, and the files that exist now.
    times_s: dict[str, float] = field(default_factory=dict)
    present: set[str] = field(default_factory=set)
    deleted: set[str] = field(default_factory=set)

    def observe(self, files: Mapping[str, float]) -> None:
        """Record the present files with their modification times."""
        self.times_s |= files
        self.deleted |= self.wanted() - files.keys()
        self.present = set(files)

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

    def late_files(self) -> list[str]:
        return sorted(path for path, time_s in self.times_s.items() if time_s > self.retired_s + _LAST_WRITES_S)


@dataclass(slots=True)
class RestoreRecord:
    """What the owner has seen in one history. ``errors`` has the failed commands and the logged tracebacks."""

    restores: list[Restore] = field(default_factory=list)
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
            f"{one.name} got {len(late)} files, such as {late[0]}" for one in locations if (late := one.late_files())
        ],
        "the owner's commands succeeded, and no process logged a traceback": record.errors,
    }
    return [judge(rule, sum(not one.is_refused for one in restores), found) for rule, found in rules.items()]
