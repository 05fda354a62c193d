"""Compute the conditions that explain why a terminating namespace still exists. This module does no I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from controlplane.api.extension_servers import ExtensionServer, extension_server_of
from controlplane.base.formats.wording import some_of
from controlplane.kube.conditions import set_condition
from controlplane.pb.k8s.core_v1_pb2 import NamespaceStatus
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["RemainingContent", "has_empty_extensions", "report_content", "report_extensions", "storing_servers"]

_EXTENSIONS_FAILURE: Final = "NamespaceDeletionDiscoveryFailure"
#: The servers of these groups store no objects, so a broken one keeps no namespace.
_METRICS_GROUPS: Final = ("metrics.k8s.io", "custom.metrics.k8s.io", "external.metrics.k8s.io")
#: The most resources or finalizers that a message names.
_NAMED_MAX: Final = 20


@dataclass(slots=True)
class RemainingContent:
    """The result of one attempt to empty a namespace.

    Attributes:
        objects: the number of objects of each resource.
        finalizers: the number of objects with each finalizer.
        failure: the error that ended the attempt, or the objects that cannot be read.
    """

    objects: Counter[str] = field(default_factory=Counter)
    finalizers: Counter[str] = field(default_factory=Counter)
    failure: str = ""


def report_content(status: NamespaceStatus, content: RemainingContent, now_s: int) -> None:
    """Set the conditions of the deletion in the status. Their types and reasons are those of Kubernetes."""

    def report(kind: str, reasons: tuple[str, str], message: str) -> None:
        """Set a condition to True if it has a message. ``reasons`` has the reasons for False and for True."""
        set_condition(status, kind, str(bool(message)), reasons[bool(message)], message, now_s)

    report("NamespaceDeletionContentFailure", ("ContentDeleted", "ContentDeletionFailed"), content.failure)
    report(
        "NamespaceContentRemaining",
        ("ContentRemoved", "SomeResourcesRemain"),
        _listing("Objects remain", content.objects),
    )
    report(
        "NamespaceFinalizersRemaining",
        ("ContentHasNoFinalizers", "SomeFinalizersRemain"),
        _listing("Objects have finalizers", content.finalizers),
    )


def storing_servers(api_services: Iterable[Unstructured]) -> list[ExtensionServer]:
    """Return the extension API servers that may store objects in a namespace."""
    servers = filter(None, map(extension_server_of, api_services))
    return [one for one in servers if not one.replaces_built_in and one.group not in _METRICS_GROUPS]


def report_extensions(status: NamespaceStatus, problems: Sequence[str], now_s: int) -> None:
    """Set the condition that tells why extension API servers may still have objects in the namespace."""
    reason = "DiscoveryFailed" if problems else "ResourcesDiscovered"
    set_condition(status, _EXTENSIONS_FAILURE, str(bool(problems)), reason, "; ".join(problems[:_NAMED_MAX]), now_s)


def has_empty_extensions(status: NamespaceStatus) -> bool:
    """Whether :func:`report_extensions` has reported that no objects remain."""
    return any((one.type, one.status) == (_EXTENSIONS_FAILURE, "False") for one in status.conditions)


def _listing(title: str, counts: Counter[str]) -> str:
    named = [f"{name} ({count})" for name, count in sorted(counts.items())]
    return f"{title}: {some_of(named, _NAMED_MAX)}" if named else ""
