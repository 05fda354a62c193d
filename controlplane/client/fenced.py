"""The API client of a leader. Controllers and the scheduler write only through this client.

It sends no write without the fence of a term that this process still holds, as far as it knows. The store refuses
writes with an outdated fence.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeVar

from controlplane.base.errors import Code, QuarterdeckError
from controlplane.client.interface import (
    ApiClient,
    ConflictError,
    FencedError,
    ListResult,
    NotFoundError,
    UnreadableError,
)
from controlplane.kube.objects import ObjT
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["LEADER_KEY", "MANAGER_KEY", "FencedClient", "NotLeadingError"]

#: The key that a new leader writes. Its mod revision is the fence for all writes of that term.
LEADER_KEY: Final = b"/quarterdeck/leader"
#: The key that appoints a manager. Its mod revision is a part of the fence for that manager's writes.
MANAGER_KEY: Final = b"/quarterdeck/manager"

ResultT = TypeVar("ResultT")


class NotLeadingError(QuarterdeckError):
    """A controller tried to write while this process does not lead. The write was not sent, and the controller must
    stop."""


class FencedClient:
    """The API client of a leader. It adds the fence of the current term to every write.

    A write raises NotLeadingError if no term is held; then nothing is sent. It raises FencedError if the store knows a
    newer leader. The client then gives up the term at once, and sends no further writes.
    """

    def __init__(self, client: ApiClient, on_fenced: Callable[[], None] = lambda: None) -> None:
        self._client = client
        self._fence: api_pb2.Fence | None = None
        self._on_fenced = on_fenced

    @property
    def leading(self) -> bool:
        return self._fence is not None

    def grant(self, fence: api_pb2.Fence) -> None:
        """Use this fence for all writes from now on."""
        self._fence = fence

    def revoke(self) -> None:
        """Refuse all writes from now on."""
        self._fence = None

    async def get(self, kind: type[ObjT], name: str, *, namespace: str = "") -> ObjT:
        """Read an object linearizably. Raises NotFoundError."""
        return await self._client.get(kind, name, namespace=namespace)

    async def find(self, kind: type[ObjT], name: str, *, namespace: str = "") -> ObjT | None:
        """Like :meth:`get`, but return None if the object does not exist."""
        try:
            return await self._client.get(kind, name, namespace=namespace)
        except NotFoundError:
            return None

    async def list(
        self,
        kind: type[ObjT],
        *,
        namespace: str = "",
        label_selector: str = "",
        field_selector: str = "",
        limit: int = 0,
        token: str = "",
        may_omit: bool = False,
    ) -> ListResult[ObjT]:
        """List objects linearizably. With ``limit``, the result is one page.

        Raises:
            UnreadableError: a stored object cannot be read, and ``may_omit`` is false.
        """
        page = await self._client.list(
            kind,
            namespace=namespace,
            label_selector=label_selector,
            field_selector=field_selector,
            limit=limit,
            continue_token=token,
        )
        if page.incomplete and not may_omit:
            raise UnreadableError(Code.INTERNAL, page.incomplete, reason="StoreReadError")
        return page

    async def write(self, send: Callable[[api_pb2.Fence], Awaitable[ResultT]]) -> ResultT:
        """Call ``send`` with the fence. All writes pass here, also those that the resource API does not have."""
        fence = self._fence
        if fence is None:
            raise NotLeadingError("the write was not sent, because this replica is not the leader")
        try:
            return await send(fence)
        except FencedError:
            if self._fence is fence:
                self._fence = None
                self._on_fenced()
            raise

    async def create(self, obj: ObjT) -> ObjT:
        """Create an object. Raises AlreadyExistsError, InvalidError."""
        return await self.write(lambda fence: self._client.create(obj, fence=fence))

    async def update(self, obj: ObjT) -> ObjT:
        """Update an object that still has the resource version of ``obj``. Raises ConflictError, NotFoundError."""
        return await self.write(lambda fence: self._client.update(obj, fence=fence))

    async def update_status(self, obj: ObjT) -> ObjT:
        """Like :meth:`update`, but change only the status."""
        return await self.write(lambda fence: self._client.update_status(obj, fence=fence))

    async def patch(
        self, kind: type[ObjT], name: str, patch: object, *, namespace: str = "", subresource: str = ""
    ) -> ObjT:
        """Apply a merge patch. To make it conditional, include ``metadata.resourceVersion``."""
        return await self.write(
            lambda fence: self._client.patch(
                kind, name, patch, namespace=namespace, subresource=subresource, fence=fence
            )
        )

    async def delete(
        self,
        kind: type[ObjT],
        name: str,
        *,
        namespace: str = "",
        grace_period_s: int | None = None,
        propagation_policy: str = "",
        uid: str = "",
        resource_version: str = "",
        disruption: api_pb2.Disruption | None = None,
    ) -> ObjT:
        """Delete an object. If ``uid`` or ``resource_version`` is given, it must match. Raises NotFoundError,
        ConflictError."""
        return await self.write(
            lambda fence: self._client.delete(
                kind,
                name,
                namespace=namespace,
                grace_period_s=grace_period_s,
                propagation_policy=propagation_policy,
                uid=uid,
                resource_version=resource_version,
                disruption=disruption,
                fence=fence,
            )
        )

    async def discard(self, kind: type[ObjT], meta: ObjectMeta, *, unchanged: bool = False, **options: Any) -> bool:
        """Delete the object with this metadata. Returns False if it is gone, or if another object has its name now.

        With ``unchanged``, any other version raises ConflictError. ``options`` are those of :meth:`delete`.
        """
        version = meta.resourceVersion if unchanged else ""
        try:
            await self.delete(
                kind, meta.name, namespace=meta.namespace, uid=meta.uid, resource_version=version, **options
            )
        except (NotFoundError, ConflictError) as error:
            if unchanged and isinstance(error, ConflictError):
                raise
            return False
        return True

    async def evict(self, name: str, *, namespace: str, uid: str = "") -> Pod:
        """Delete a pod if its disruption budget allows it. Raises NotFoundError, ConflictError, ApiError."""
        return await self.write(lambda fence: self._client.evict(name, namespace=namespace, uid=uid, fence=fence))

    async def bind(self, bindings: Sequence[api_pb2.Binding]) -> Sequence[api_pb2.BindResult]:
        """Bind pods to nodes in one transaction. Each binding succeeds or fails on its own."""
        return await self.write(lambda fence: self._client.bind(bindings, fence=fence))
