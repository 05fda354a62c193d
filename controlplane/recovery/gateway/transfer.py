"""Serves the view of one job to restic on its node, in restic's REST protocol.

The gateway keeps a few calls of ``Agent.RelayRepository`` open. Each call carries one request and its answer.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, closing
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Final

from controlplane.api.nodes.agents import Agents
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import StorageError
from controlplane.base.event_loop.cancellation import shielded
from controlplane.base.limits import MIB
from controlplane.client.restic.command import Restic, ResticError
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1.backup_pb2 import (
    RepositoryAnswer,
    RepositoryGrant,
    RepositoryRequest,
    SavedVolume,
    SaveVolumes,
)
from controlplane.recovery.gateway.access import RepositoryAccess
from controlplane.recovery.gateway.lock import RENEWAL_S, SharedLock
from controlplane.recovery.gateway.repair import RepositoryRepair
from controlplane.recovery.gateway.repository import BlobIndex, VolumeRepository
from controlplane.recovery.gateway.restic_format import PACK_BYTES_MAX
from controlplane.recovery.gateway.uploads import BackupUploads
from controlplane.recovery.gateway.view import RepositoryView

__all__ = ["VolumeTransfer", "answer_request"]

log = logging.getLogger("quarterdeck.backup")

_CALLS_AT_ONCE: Final = 3
_PART_BYTES: Final = MIB
_AGAIN_S: Final = 0.5
_FAILURES_MAX: Final = 60
_PREPARING: Final = "the backup gateway is preparing"


def answer_request(
    request: RepositoryRequest, body: bytearray, view: RepositoryView, uploads: BackupUploads | None
) -> RepositoryAnswer:
    """Carry out a request. Only a backup has ``uploads``. Blocks, and raises the errors of the view and the uploads."""
    folder, _, name = request.path.partition("/")
    match request.method, folder:
        case "GET", _ if request.path.endswith("/"):
            files = [{"name": name, "size": size} for name, size in view.listing(folder).items()]
            return RepositoryAnswer(status=HTTPStatus.OK, data=json.dumps(files).encode())
        case "GET", _:
            data = view.read(request.path, request.offset, request.length)
            return RepositoryAnswer(status=HTTPStatus.NOT_FOUND if data is None else HTTPStatus.OK, data=data or b"")
        case ("POST" | "DELETE", "locks") | ("POST", "index"):  # the gateway has its own lock and index
            return RepositoryAnswer(status=HTTPStatus.OK)
        case "POST", "data" if uploads is not None:
            uploads.add_pack(body)
            return RepositoryAnswer(status=HTTPStatus.OK)
        case "POST", "snapshots" if uploads is not None:
            return RepositoryAnswer(status=HTTPStatus.OK, snapshots={uploads.add_snapshot(bytes(body)): name})
    return RepositoryAnswer(status=HTTPStatus.FORBIDDEN)


@dataclass(slots=True)
class VolumeTransfer:
    """One job of a node. :meth:`save` and :meth:`restore` run until they are cancelled, or raise QuarterdeckError or
    OSError. Call :meth:`close` at the end.

    Attributes:
        tell: receives the progress while the node waits for its view, and then an empty text.
    """

    node: Node
    grant: RepositoryGrant
    repository: VolumeRepository
    agents: Agents
    clock: Clock
    tell: Callable[[str], None]
    _access: RepositoryAccess = field(init=False)

    def __post_init__(self) -> None:
        self._access = RepositoryAccess(self.repository, self.clock, self.tell)

    def close(self) -> None:
        self._access.close()

    async def restore(self, source: SavedVolume) -> None:
        with closing(RepositoryView(self.repository, self.grant.password)) as view:
            with self._access.reporting_reads(_PREPARING):
                index = await self._access.in_thread(self.repository.load_index)
                show = partial(view.show_snapshot, index, source.snapshot, [source.handle], with_data=True)
                self.grant.snapshots[source.snapshot] = await self._access.in_thread(show)
            await self._serve(view, None)

    async def save(self, job: SaveVolumes, restic: Restic, on_snapshot: Callable[[str], object]) -> None:
        await self._access.in_thread(self.repository.check_space)  # so that the job fails before it pauses a pod
        async with self._access.locked(restic) as lock:
            with self._access.reporting_reads(_PREPARING):
                index = await self._access.in_thread(self._repaired_index, lock)
                view = await self._access.in_thread(self._view_of_parent, job, index)
            with closing(view):
                name = self.node.metadata.name
                uploads = BackupUploads(job, name, self.repository, index, view, lock, self.clock, on_snapshot)
                await run_until_first(self._serve(view, uploads), self._keep_locked(uploads))

    def _repaired_index(self, lock: SharedLock) -> BlobIndex:
        repair = RepositoryRepair(self.repository)
        repair.withdraw(repair.find_bad_packs(), lock)
        return self.repository.load_index()

    async def _keep_locked(self, uploads: BackupUploads) -> None:
        while True:
            await self.clock.sleep(RENEWAL_S)
            await self._access.in_thread(uploads.write_index)

    def _view_of_parent(self, job: SaveVolumes, index: BlobIndex) -> RepositoryView:
        """Return a view with the job's parent. If that is damaged, the view is empty, and restic reads all files."""
        view = RepositoryView(self.repository, self.grant.password)
        if not job.parent:
            return view
        try:
            self.grant.snapshots[job.parent] = view.show_snapshot(index, job.parent, job.handles, with_data=False)
        except (ResticError, StorageError) as error:
            log.warning("event=backup_parent_unreadable snapshot=%s reason=%r", job.parent[:8], str(error))
            view.close()
            return RepositoryView(self.repository, self.grant.password)
        return view

    async def _serve(self, view: RepositoryView, uploads: BackupUploads | None) -> None:
        self.tell("")
        await run_until_first(*(self._keep_calling(view, uploads) for _ in range(_CALLS_AT_ONCE)))

    async def _keep_calling(self, view: RepositoryView, uploads: BackupUploads | None) -> None:
        failures = 0
        while True:
            try:
                await self._call(view, uploads)
                failures = 0
            except ApiError as error:  # also after the agent's job has ended, until the controller knows that
                failures += 1
                if failures >= _FAILURES_MAX:
                    raise ResticError(f"the backup gateway cannot call the agent: {error}") from error
                await self.clock.sleep(_AGAIN_S)

    async def _call(self, view: RepositoryView, uploads: BackupUploads | None) -> None:
        answer: asyncio.Future[RepositoryAnswer] = asyncio.get_running_loop().create_future()
        body = bytearray()
        async with aclosing(self.agents.stream(self.node, "RelayRepository", self._parts_of(answer))) as parts:
            async for part in parts:
                body += part.data
                if len(body) > PACK_BYTES_MAX:
                    raise ResticError(f"the node has sent a file of more than {PACK_BYTES_MAX // MIB} MiB")
                if part.method and not answer.done():
                    answer.set_result(await self._access.in_thread(answer_request, part, body, view, uploads))

    async def _parts_of(self, answer: asyncio.Future[RepositoryAnswer]) -> AsyncIterator[RepositoryAnswer]:
        yield RepositoryAnswer(grant=self.grant)
        whole = await shielded(answer)
        data = whole.data
        for start in range(0, len(data), _PART_BYTES):
            yield RepositoryAnswer(data=data[start : start + _PART_BYTES])
        yield RepositoryAnswer(status=whole.status, snapshots=whole.snapshots)
