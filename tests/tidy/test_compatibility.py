"""A documented name of the last release still exists, or the changelog says what to use instead.

docs/reference/releases.md has the promise.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from chaos import releases
from tests.golden.public_names import FOLDER, missing
from tests.tidy.sources import ROOT


def own_name(line: str) -> str:
    """Return the last part of a line of the list, such as a flag without its command."""
    kind, *words = re.sub(r" at \d+$", "", line).split()
    if kind == "file":
        return words[-1]
    return re.findall(r"[\w-]+", words[-1])[-1]


def unannounced(gone: Iterable[str], changelog: str) -> list[str]:
    """Return the lines whose names are in no code span of the changelog above the section of the last release.

    The members of a class, the flags of a command and the labels of a metric need no mention if that is gone too.
    """
    news = changelog.partition(f"\n## [{releases.newest()}]")[0]
    code = " ".join(re.findall(r"`([^`]+)`", news))
    lines = set(gone)
    outermost = (line for line in lines if not any(re.match(rf"{re.escape(other)}[ .(]", line) for other in lines))
    return sorted(line for line in outermost if not re.search(rf"(?<![\w-]){re.escape(own_name(line))}(?![\w-])", code))


def test_the_changelog_names_every_name_of_the_last_release_that_is_gone() -> None:
    gone = missing((FOLDER / f"{releases.newest()}.txt").read_text().splitlines())
    assert unannounced(gone, (ROOT / "CHANGELOG.md").read_text()) == [], (
        "remove a name only where users gain, and give their step in the changelog; add no alias, never edit the list"
    )


def test_only_a_mention_since_the_last_release_announces_a_removal() -> None:
    gone = [
        "command qd gone",
        "command qd gone --flag",
        "command qd server --leave",
        "command qd server --old",
        "python quarterdeck.Client.get(timeout) at 2",
        "route /api/v1/namespaces deletecollection",
    ]
    news = "`qd gone`, `--leave-pods`, `deletecollection`, and a timeout"
    changelog = f"## [Unreleased]\n{news}\n## [{releases.newest()}] - 2027-01-05\n`--old`"
    assert unannounced(gone, changelog) == gone[2:5]


def test_the_newest_release_has_a_list_with_every_kind_of_name() -> None:
    frozen = FOLDER / f"{releases.newest()}.txt"
    assert frozen.exists(), f"run python -m tests.golden.public_names {releases.newest()}"
    kinds = {line.split()[0] for line in frozen.read_text().splitlines()}
    assert kinds == {"command", "experiment", "file", "fixture", "import", "make", "metric", "python", "route"}


def test_a_removed_name_or_a_moved_argument_is_reported() -> None:
    gone = [
        "command qd status --gone",
        "file examples/gone.yaml",
        "import controlplane.gone Client",
        "import quarterdeck Gone",
        "make GONE=",
        "python quarterdeck.GrpcClient.__init__(endpoints) at 2",
    ]
    assert missing([*gone, "command qd status", "python quarterdeck.GrpcClient.__init__(endpoints) at 1"]) == gone
