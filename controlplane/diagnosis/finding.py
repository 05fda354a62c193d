"""One problem of a cluster, with its cause and remedy."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Self

from controlplane.base.formats.wording import some_of
from controlplane.pb.quarterdeck.v1 import operator_pb2

__all__ = ["ClusterFinding", "encodable", "listed"]

_LISTED_MAX = 10


@dataclass(frozen=True, slots=True)
class ClusterFinding:
    """A problem that an operator should solve.

    Attributes:
        cause: the kind of problem, in lower case with underscores. It is a label of ``quarterdeck_problems``.
        what: what is wrong and why, without a final period.
        remedy: what to do, without a final period.
        about: the affected thing, such as ``Node m2``, if ``what`` does not name it.
        status: the state of that thing in a word or two.
        since_ms: when the problem began, by the wall clock. None: unknown.
        critical: whether clients are not served, or data is at risk.
        blocks_upgrade: whether the restart of a replica is unsafe while the problem lasts.
        pods: the affected pods, as NAMESPACE/NAME.
        kind, namespace, name: the object that has the problem, for the labels of alerts. Pods are named in ``pods``.
    """

    cause: str
    what: str
    remedy: str
    about: str = ""
    status: str = ""
    since_ms: int | None = None
    critical: bool = False
    blocks_upgrade: bool = False
    pods: tuple[str, ...] = ()
    kind: str = ""
    namespace: str = ""
    name: str = ""

    def __str__(self) -> str:
        count = f"{len(self.pods)} pods of " if len(self.pods) > 1 else ""
        heading = ": ".join(filter(None, (count + self.about, self.status)))
        problem = ": ".join(filter(None, (heading, self.what.rstrip("."))))
        return ". ".join(filter(None, (problem, self.remedy)))

    @property
    def severity(self) -> str:
        """The severity as alert rules name it."""
        return "critical" if self.critical else "warning"

    def with_symptom(self, symptom: str) -> Self:
        """Return the finding with a further observation, unless that is empty."""
        return replace(self, what=f"{self.what}; {symptom}") if symptom else self

    def to_message(self) -> operator_pb2.Finding:
        """Convert the finding for the wire or the store. Pods are left out, because only roles may reveal them."""
        return operator_pb2.Finding(
            cause=self.cause, what=encodable(self.what), remedy=self.remedy, about=self.about, status=self.status,
            since_ms=self.since_ms or 0, critical=self.critical, blocks_upgrade=self.blocks_upgrade,
            kind=self.kind, namespace=self.namespace, name=self.name,
        )  # fmt: skip

    @classmethod
    def from_message(cls, message: operator_pb2.Finding) -> Self:
        """The inverse of :meth:`to_message`."""
        return cls(
            message.cause, message.what, message.remedy, message.about, message.status, message.since_ms or None,
            message.critical, message.blocks_upgrade, kind=message.kind, namespace=message.namespace, name=message.name,
        )  # fmt: skip


def encodable(text: str) -> str:
    """Escape the surrogates that stand for invalid bytes in URLs and file names. Protobuf refuses them."""
    return text.encode(errors="backslashreplace").decode()


def listed(names: Sequence[str]) -> str:
    """Join names for a sentence: ``r1, r2 and r3``. A long list is cut short."""
    if len(names) > _LISTED_MAX:
        return some_of(names, _LISTED_MAX)
    return names[0] if len(names) == 1 else f"{', '.join(names[:-1])} and {names[-1]}"
