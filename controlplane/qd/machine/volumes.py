"""Names the claims and the last backups of the volumes that an operation deletes or locks out."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from controlplane.base.agent_state.volume_notes import VolumeNote, volumes_in
from controlplane.base.errors import StatusError
from controlplane.client import ApiClient
from controlplane.client.backup_objects import list_backups, list_local_volumes, read_status
from controlplane.kube.backups import claim_of, handle_of, last_backup, node_of
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume

__all__ = ["describe_volumes", "describe_volumes_on", "volumes_on_disk"]

_ANSWER_S: Final = 5.0


async def _stored_volumes(api: ApiClient) -> list[tuple[PersistentVolume, VolumeNote]]:
    async with asyncio.timeout(_ANSWER_S):
        volumes = await list_local_volumes(api)
        status = await read_status(api) if volumes else None
        backups = await list_backups(api, status.plan.place_id) if status is not None else []
    found = ((one, last_backup(one, handle_of(one), backups)) for one in volumes)
    return [(one, VolumeNote(handle_of(one), claim_of(one), last.time_ms if last else 0)) for one, last in found]


async def describe_volumes(api: ApiClient, fate: Callable[[PersistentVolume], str]) -> list[str]:
    """Return a line for each local volume for which ``fate`` returns the beginning of a sentence."""
    try:
        return [f"{fate(volume)} {note}" for volume, note in await _stored_volumes(api) if fate(volume)]
    except (StatusError, TimeoutError) as error:
        return [f"cannot tell which volumes this affects: {str(error) or 'no control-plane replica answered in time'}"]


async def describe_volumes_on(api: ApiClient, machines: Collection[str]) -> list[str]:
    return await describe_volumes(api, lambda one: f"{node_of(one)} keeps" if node_of(one) in machines else "")


async def volumes_on_disk(state_dir: Path, api: ApiClient | None) -> list[VolumeNote]:
    """List the volumes of an agent. The cluster's records replace its notes, if it answers. Raises ConfigError."""
    notes, stored = volumes_in(state_dir), {}
    if notes and api is not None:
        with suppress(StatusError, TimeoutError):
            stored = {note.handle: note for _, note in await _stored_volumes(api)}
    return [stored.get(note.handle, note) for note in notes]
