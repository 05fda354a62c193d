"""The answers of the default runtime that may differ from containerd's."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

_ALL: Final = ("root", "subordinate", "single")
_PLAIN_USERS: Final = ("subordinate", "single")


@dataclass(frozen=True)
class Difference:
    """A row of the table in ``docs/reference/runtimes.md``. ``answers`` has a pattern for each observation."""

    row: str
    setups: Collection[str]
    answers: Mapping[str, str]


DIFFERENCES: Final = (
    Difference("standard error", _ALL, {"plain/separate error stream": "yes"}),
    Difference("environment", _ALL, {"plain/variables": "1"}),
    Difference("priority", _ALL, {"plain/priority": r"\d+"}),
    Difference("priority", _PLAIN_USERS, {"limits/priority": "19"}),  # they have no control groups
    Difference("limits", _ALL, {"limits/CPU limit": r"(-1|max|\d+)?", "limits/memory limit": r"(max|\d+)?"}),
    Difference("`eth0`", _ALL, {"plain/hardware address": "0"}),
    Difference(
        "without root",
        _PLAIN_USERS,
        {"plain/user namespace": r"0 \d+ 1( 1 \d+ 65535)?", "plain/creating devices": "no", "volumes/memory": "0"},
    ),
    Difference(
        "single user",
        _PLAIN_USERS,
        {
            "image-settings/groups": "",
            "image-settings/files of root": "1234 yes",
            "two-containers/fsGroup": "777 1001 1001",
        },
    ),
    Difference(
        "single user",
        ("single",),
        {
            "plain/seccomp": "2",
            "plain/owners": "0:0",
            "plain/switching users": "0",
            "plain/group of terminals": "620 0",
        },
    ),
)
