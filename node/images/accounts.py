"""Parses ``/etc/passwd`` and ``/etc/group`` of an image as containerd does.

Images often have hand-written lines. So a line may lack its last fields, and may have white space around it. A group ID
that is no number means 0. Unlike in containerd, a user ID that is no number does not mean root: that user is refused.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

__all__ = ["ImageAccount", "ImageGroup", "parse_accounts", "parse_groups", "parse_id"]

_ID_MAX: Final = (1 << 32) - 2
_ID: Final = re.compile(r"\+?0*([0-9]{1,10})")
_INTEGER: Final = re.compile(r"[-+]?[0-9]+")


@dataclass(frozen=True, slots=True)
class ImageAccount:
    """A line of ``/etc/passwd``. An ID is None if no process can have it."""

    name: str
    uid: int | None
    gid: int | None
    home: str


@dataclass(frozen=True, slots=True)
class ImageGroup:
    """A line of ``/etc/group``. The ID is None if no process can have it."""

    name: str
    gid: int | None
    members: tuple[str, ...]


def parse_accounts(text: str) -> list[ImageAccount]:
    return [ImageAccount(name, parse_id(uid), _group_id(gid), home) for name, _, uid, gid, _, home in _lines(text, 6)]


def parse_groups(text: str) -> list[ImageGroup]:
    return [
        ImageGroup(name, _group_id(gid), tuple(members.split(",")) if members else ())
        for name, _, gid, members in _lines(text, 4)
        if not name.startswith("#")
    ]


def parse_id(text: str) -> int | None:
    """Return the number of a user or a group, or None if the text is not a valid ID."""
    found = _ID.fullmatch(text)
    return int(found[1]) if found and int(found[1]) <= _ID_MAX else None


def _group_id(text: str) -> int | None:
    return parse_id(text) if _INTEGER.fullmatch(text) else 0


def _lines(text: str, count: int) -> Iterator[list[str]]:
    """Yield the first ``count`` fields of each line. Missing fields are empty."""
    for line in filter(None, map(str.strip, text.split("\n"))):
        yield (line + ":" * count).split(":")[:count]
