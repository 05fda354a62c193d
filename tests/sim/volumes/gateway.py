"""Stands in for the process of the backup gateway."""

from __future__ import annotations

import asyncio

from controlplane.base.errors import StorageError
from controlplane.pb.quarterdeck.v1.backup_pb2 import SavedVolume, VolumeJobStatus


class Gateway:
    """Runs trials and prunes on a simulated place. ``connect`` receives the node and the id of each other job."""

    def __init__(self, place, connect):
        self._place = place
        self._connect = connect
        self._own = {}

    async def ask(self, node, jobs):
        if node.metadata.name:
            for job in jobs:
                await self._connect(node.metadata.name, job.id)
            return [self._status_of_transfer(job.id) for job in jobs]
        for unlisted in self._own.keys() - {job.id for job in jobs}:
            self._own.pop(unlisted)[1].cancel()
        for job in jobs:
            if job.id not in self._own:
                status = VolumeJobStatus(id=job.id)
                self._own[job.id] = status, asyncio.create_task(self._run(job, status))
        return [VolumeJobStatus.FromString(status.SerializeToString()) for status, _ in self._own.values()]

    def _status_of_transfer(self, job_id):
        status = VolumeJobStatus(id=job_id)
        status.saved.volumes.extend(SavedVolume(snapshot=snapshot) for snapshot in self._place.made[job_id])
        return status

    async def _run(self, job, status):
        try:
            await self._place.use(1)
        except StorageError as error:
            status.error = str(error)
        else:
            status.progress = "read"
            status.damaged_snapshots.extend(sorted(self._place.damaged))
            for volume in job.read.volumes:
                if volume.snapshot not in self._place.saved or volume.snapshot in self._place.damaged:
                    status.unreadable[volume.handle] = "the snapshot cannot be read"
        status.done = True

    def close(self):
        for _, task in self._own.values():
            task.cancel()
