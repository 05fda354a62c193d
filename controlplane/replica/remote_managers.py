"""Serve managers that run without a replica, on any machine (``python -m controlplane.manager --endpoints``).

Such a manager makes the same calls as a replica's own manager, but over gRPC. It reports to the leader, which prefers
it to the managers of the replicas as soon as its caches are filled. Those take over whenever no such manager reports.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.client.socket_client import encode_error
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2, manager_pb2_grpc
from controlplane.replica.manager_link import LastFailure, ManagerLink
from controlplane.transport.socket_calls import StreamMethod, UnaryMethod

__all__ = ["RemoteManagers"]

_MANAGERS_MAX: Final = 16
_NAME_CHARS_MAX: Final = 300


class _RemoteLink(ManagerLink):
    def check(self) -> bool:
        """Update and return ``healthy``."""
        if self._silent_s() >= (limit_s := self._hung_s()):
            if self.healthy and self.appointment:
                self.stalled = f"it sent no report for {limit_s:.2g} s"
            self.drop()
        return self.healthy

    def drop(self) -> None:
        """Count the manager as lost."""
        self._set_healthy(False)


@dataclass(frozen=True, slots=True)
class _Methods:
    unary: Mapping[str, UnaryMethod]
    watch: StreamMethod


class RemoteManagers(manager_pb2_grpc.ManagersServicer):
    """The gRPC service ``Managers``. The arguments are those of :class:`ManagerLink`."""

    def __init__(self, *, cluster_id: Callable[[], str], authorities: Callable[[], bytes], clock: Clock) -> None:
        self._new_link = partial(_RemoteLink, cluster_id=cluster_id, authorities=authorities, clock=clock)
        self._methods: _Methods | None = None
        self.last_failure = LastFailure(clock)
        #: The managers that report, by name. None while this replica does not lead.
        self._links: dict[str, _RemoteLink] | None = None

    def serve(self, unary: Mapping[str, UnaryMethod], watch: StreamMethod) -> None:
        """Begin to answer calls with these methods."""
        self._methods = _Methods(unary, watch)

    @contextmanager
    def accepting_reports(self) -> Iterator[None]:
        """Accept reports during the block. The leader enters it for each term."""
        self._links = {}
        try:
            yield
        finally:
            self._links = None

    def healthy(self) -> Mapping[str, ManagerLink]:
        """The managers that can take an appointment, by name. The one that has reported longest comes first."""
        if (known := self._links) is not None:
            self._links = {name: link for name, link in known.items() if link.check()}
            for name, link in known.items():
                if link.stalled:
                    self.last_failure.note(link.stalled, name)
        return self._links or {}

    def appointed(self) -> ManagerLink | None:
        """The manager that has an appointment, if it is one of these."""
        return next((link for link in self.healthy().values() if link.appointment), None)

    async def Call(self, request: manager_pb2.ManagerCall, context: Any) -> manager_pb2.ManagerAnswer:  # noqa: N802
        """Answer a call. The status Unavailable tells the manager to ask another replica."""
        if request.method == "Report":
            return manager_pb2.ManagerAnswer(payload=await self._report(request))
        method = self._ready().unary.get(request.method)
        try:
            if method is None:
                raise StatusError(Code.UNIMPLEMENTED, f"this replica has no method {request.method[:64]!r}")
            return manager_pb2.ManagerAnswer(payload=await method(request.payload))
        except StatusError as error:
            return manager_pb2.ManagerAnswer(error=encode_error(error))

    async def Watch(  # type: ignore[override]  # noqa: N802 - gRPC allows this style, but its types do not
        self, request: manager_pb2.ManagerCall, context: Any
    ) -> None:
        """Stream the events of a watch."""
        watch = self._ready().watch
        try:
            async with watch(request.payload) as events:
                async for event in events:
                    await context.write(manager_pb2.ManagerAnswer(payload=event))
        except StatusError as error:
            await context.write(manager_pb2.ManagerAnswer(error=encode_error(error)))

    def _ready(self) -> _Methods:
        if self._methods is None:
            raise StatusError(Code.UNAVAILABLE, "this replica does not serve managers yet")
        return self._methods

    async def _report(self, call: manager_pb2.ManagerCall) -> bytes:
        # The slash keeps these names apart from the names of replicas.
        if "/" not in call.manager or len(call.manager) > _NAME_CHARS_MAX:
            raise StatusError(
                Code.INVALID_ARGUMENT, f"a manager's name must be NAME/ID, with at most {_NAME_CHARS_MAX} bytes"
            )
        known = self.healthy()
        if self._links is None:
            raise StatusError(Code.UNAVAILABLE, "this replica does not lead")
        if call.manager not in known and len(known) >= _MANAGERS_MAX:
            raise StatusError(
                Code.RESOURCE_EXHAUSTED, f"{_MANAGERS_MAX} managers are already connected; stop one of them"
            )
        report = manager_pb2.ManagerReport.FromString(call.payload)
        link = self._links.setdefault(call.manager, self._new_link())
        try:
            return (await link.report(report)).SerializeToString()
        except asyncio.CancelledError:
            link.drop()  # the connection broke, so another manager can take over at once
            raise
