"""The types of admission: a :class:`Write` passes each :class:`Step` that applies to it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from controlplane.api.admission.reviews import Review
from controlplane.api.kind import Kind
from controlplane.api.request import Request
from controlplane.api.stored.objects import Stored
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, FieldCause
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["Action", "Step", "Write"]


@dataclass(slots=True)
class Write:
    """One attempt of a write.

    Attributes:
        operation: CREATE, UPDATE or DELETE.
        new: the object as it will be stored. Mutating steps change or replace it.
        old: the stored object; None for a new one.
        review: the webhooks and policies that may apply, if any.
        serializable: whether steps may read other objects without a quorum round. If a step refuses such an attempt,
            it is repeated.
        compare: keys with the revisions that they must still have when the write commits. Steps add to it.
        namespace: the namespace of the object, once a step has read it.
        is_apply: whether a server-side apply changes a stored object.
    """

    request: Request
    kind: Kind
    operation: str
    new: Any
    old: Any
    options: api_pb2.WriteOptions
    subresource: str = ""
    review: Review | None = None
    serializable: bool = False
    compare: dict[bytes, int] = field(default_factory=dict)
    namespace: Stored | None = None
    is_apply: bool = False

    def forbidden(self, why: str, *causes: FieldCause) -> ApiError:
        """The error with which a step refuses this write."""
        meta = self.new.metadata
        text = f'{self.kind.qualified} "{meta.name or meta.generateName}" is forbidden: {why}'
        return ApiError(Code.PERMISSION_DENIED, text, reason="Forbidden", causes=causes)


#: Changes or checks a write. Raises ApiError to refuse it.
Action = Callable[[Write], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Step:
    """One admission step.

    Attributes:
        plugin: the name of the same plugin in Kubernetes. A step without a name cannot be switched off.
        mutate, validate: the actions before and after the validation of the object. Each key lists operations and a
            resource as a webhook's rule does: ``CREATE,UPDATE pods``, ``UPDATE pods/resize``. ``*`` is every resource,
            ``pods/*`` every subresource of pods, and ``*/*`` everything.
    """

    plugin: str
    mutate: Mapping[str, Action] = field(default_factory=dict)
    validate: Mapping[str, Action] = field(default_factory=dict)
