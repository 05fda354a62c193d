"""The result of a finder."""

from __future__ import annotations

from dataclasses import dataclass

from controlplane.qd.old_access.grants import Grant

__all__ = ["Reliance"]


@dataclass(frozen=True, slots=True)
class Reliance:
    """A user or an object that works only because of a hole.

    Attributes:
        subject: such as ``ingress shop/admin``.
        effect: what happens to the subject with this release, such as ``its clients get 403``. Without a grant, it
            also says what the owner can do.
        grant: the write that prevents the effect. Several subjects may share one.
        needs_decision: False if the stored state does not show that the subject exists.
    """

    subject: str
    effect: str
    grant: Grant | None = None
    needs_decision: bool = True
