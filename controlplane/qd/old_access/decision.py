"""Shows what relies on a hole, and demands the owner's decision."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from enum import StrEnum

from controlplane.base.errors import ConfigError
from controlplane.base.formats.text import printable
from controlplane.qd.old_access.grants import Grant
from controlplane.qd.old_access.reliance import Reliance

__all__ = ["OldAccess", "decide", "describe"]


class OldAccess(StrEnum):
    """The values of ``--old-access``."""

    KEEP = "keep"
    END = "end"


def describe(found: Sequence[Reliance]) -> Iterator[str]:
    """Yield a line for each subject. The command of a grant follows the subjects that share it."""
    by_grant: dict[Grant | None, list[Reliance]] = {None: []}
    for reliance in found:
        by_grant.setdefault(reliance.grant, []).append(reliance)
    if found:
        yield "This release closes security holes. Each command below grants explicitly what a hole has allowed:"
    for grant, reliances in by_grant.items():
        for reliance in reliances:
            yield printable(f"- {reliance.subject}: {reliance.effect}")
        if grant is not None:
            yield printable(f"    to keep that access: {grant.command}")


def decide(
    found: Sequence[Reliance], choice: OldAccess | None, say: Callable[[str], None], *, is_serving: bool = False
) -> list[Grant]:
    """Show the list, and return the grants to write. Raises ConfigError if the owner has to decide first.

    Args:
        is_serving: whether a cluster has the reviewed state now, so that the owner can run the commands at once.
    """
    for line in describe(found):
        say(line)
    if choice is None and any(one.needs_decision for one in found):
        some = "run their commands first" if is_serving else "run their commands afterwards"
        raise ConfigError(
            "nothing was changed, because you must decide about the list above. --old-access=keep runs all its "
            f"commands for you, and --old-access=end runs none. To keep only some entries, {some}, and give "
            "--old-access=end"
        )
    grants = dict.fromkeys(one.grant for one in found if one.grant is not None)
    return list(grants) if choice is OldAccess.KEEP else []
