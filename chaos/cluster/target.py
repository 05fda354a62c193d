"""The application that a run breaks and judges: its workloads, and the URLs at which its users reach it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

__all__ = ["DEFAULT_TARGET", "Target", "TargetUrl", "WorkloadName"]


@dataclass(frozen=True, slots=True, order=True)
class WorkloadName:
    """The name of a Deployment, a StatefulSet, a DaemonSet, or another owner of pods."""

    namespace: str
    kind: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.kind.lower()}/{self.name}"


@dataclass(frozen=True, slots=True)
class TargetUrl:
    """A URL that the load requests with GET.

    Attributes:
        url: gives the scheme, the ``Host`` header and the path. The scheme ``tcp`` only opens a connection, and
            ``grpc`` calls the health service.
        address: where to connect. None: resolve the URL's host.
        service: ``NAMESPACE/NAME`` of the Service that answers, if it is known.
        inside: on test machines, the requests come from the network of a pod, on a machine that no fault has hit.
        statuses: the statuses of a good answer. Empty: 200 to 399.
        path: the path to send instead of the URL's, because a route rewrites it.
    """

    url: str
    address: tuple[str, int] | None = None
    service: str = ""
    inside: bool = False
    statuses: tuple[int, ...] = ()
    path: str = ""


@dataclass(frozen=True, slots=True)
class Target:
    """Only faults of nodes may touch pods that do not belong to ``workloads``. A fault of one workload takes the first,
    unless it names another.

    Attributes:
        is_replicated: each workload wanted several pods when the target was chosen.
        counts: the wanted pods of each workload whose kind has no known field for them, such as a custom resource.
        facts: workload -> the fields of its ``RecordedWorkload`` that the API does not show.
        has_named_urls: the user has named the URLs, so they get requests in every experiment.
    """

    workloads: tuple[WorkloadName, ...]
    urls: tuple[TargetUrl, ...] = ()
    is_replicated: bool = field(default=False, compare=False)
    counts: Mapping[WorkloadName, int] = field(default_factory=dict, compare=False)
    facts: Mapping[str, Mapping[str, Any]] = field(default_factory=dict, compare=False)
    has_named_urls: bool = field(default=False, compare=False)

    @property
    def is_default(self) -> bool:
        """Whether nobody has named a target. A user's own ``default/web`` is an ordinary target."""
        return self is DEFAULT_TARGET

    def __str__(self) -> str:
        urls = ", ".join(url.url.partition("?")[0] for url in self.urls)  # a query may contain a secret
        return f"{', '.join(map(str, self.workloads))} {f'at {urls}' if urls else 'without a URL'}"


DEFAULT_TARGET: Final = Target((WorkloadName("default", "Deployment", "web"),))
