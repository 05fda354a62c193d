"""The earlier releases, and the rule that a running cluster mixes only with the last of them.

A *build* is the result of ``process.version``. Upgrades, joins, sessions and links between replicas find out the build
of the other side, and ask :func:`why_too_old`. So one more line in :data:`RELEASES` moves the rule for all of them.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

__all__ = [
    "PREVIOUS",
    "RELEASES",
    "SAME_RELEASE",
    "WAY_FORWARD",
    "PastRelease",
    "has_holes",
    "refusal",
    "why_too_old",
]


class PastRelease(NamedTuple):
    """A release. ``code_id`` is the end of its build."""

    number: str
    commit: str
    code_id: str


RELEASES: Final = (
    PastRelease("0.1.0", "022d078b4ddadba7d09a2a2d1e83b5a4ddf8ad74", "1fe454ee6d"),
    PastRelease("0.2.0", "c4fe91ba69c04c87a8c5b166dec76c5f81624a57", "44c99016d7"),
    PastRelease("0.3.0", "bc7f175ed2dc01745e9ee51abab9c1bcb6d9daeb", "60d445c6e9"),
    PastRelease("0.4.0", "29af1ac19c1d954b501f58d6f9f61c7760cda6ea", "820fb571f3"),
    PastRelease("0.5.0", "d21687f8e159228bb351e94d700550345b93ef8c", "d6ea590de2"),
    PastRelease("0.6.0", "756c36a38b64fb901878eb479e80ef0974df8cf1", "31f9ef714b"),
    PastRelease("0.7.0", "7203a08b8b7cbb2bf3663a0de58a010e4db370a8", "8dcc60d7c2"),
    PastRelease("0.8.0", "98239de0ede5489bdfd0fc49fcc27fbb832ffa0f", "0954530015"),
    PastRelease("0.9.0", "1732c7d776139756ec27e079833634b586c152d3", "f5d872dd21"),
    PastRelease("0.10.0", "37f8c32d05be05eea2baef1876bbf42b3e445424", "5535046471"),
)
PREVIOUS: Final = RELEASES[-1]
#: A name that only replicas of this release know in gRPC's health service.
SAME_RELEASE: Final = f"quarterdeck.after.{PREVIOUS.number}"
WAY_FORWARD: Final = (
    f"Upgrade everything to {PREVIOUS.number} first (commit {PREVIOUS.commit[:8]}), or stop the whole cluster and "
    "start it with the new release"
)
#: In a replica's ``/version``, the build follows the version of Kubernetes, and has a dot in place of the plus.
_BUILD: Final = re.compile(r"(?:.*\+quarterdeck\.|v)?(\d{1,6}\.\d{1,6}\.\d{1,6})(-dev\.\d{0,20})?[+.][0-9a-f]{10}")
#: The number of a source tree that is not installed.
_NO_NUMBER: Final = "0.0.0"


def why_too_old(who: str, build: str) -> str:
    """Return why ``who`` must not run beside this release, or an empty string if it may.

    The id of the code counts first, because a source tree reports the number of whichever package is installed. The
    versions of other programs, such as kubelets and users' own agents, are never too old.
    """
    if release := next((one for one in RELEASES if build.endswith(one.code_id)), None):
        return "" if release is PREVIOUS else refusal(who, release.number)
    found = _BUILD.fullmatch(build)
    if found is None or found[1] == _NO_NUMBER:
        return ""
    number, development = found.groups(default="")
    if _parts(number) < _parts(PREVIOUS.number) or (development and number == PREVIOUS.number):
        return refusal(who, number + development)
    return ""


def has_holes(build: str) -> bool:
    """Whether this is the build of 0.9.0, the last release with the security holes of ``qd.old_access``."""
    return any(one.number == "0.9.0" and build.endswith(one.code_id) for one in RELEASES)


def refusal(who: str, release: str) -> str:
    """Say that ``who`` runs a release that is too old, and what to do."""
    return f"{who} runs {release}, but the new release works only beside {PREVIOUS.number} or later. {WAY_FORWARD}"


def _parts(number: str) -> list[int]:
    return [int(part) for part in number.split(".")]
