"""A term of the backup controller on objects in memory, for tests of single decisions."""

from __future__ import annotations

from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.controllers.backups.agents import AgentJobs
from controlplane.controllers.backups.catalog import BackupCatalog
from controlplane.controllers.backups.inventory import VolumeInventory
from controlplane.controllers.backups.term import BackupTerm
from controlplane.kube.backups import BackupSettings, JsonRecord, VolumeBackup
from controlplane.kube.volume_history import VolumeCatalog
from controlplane.kube.volumes import LOCAL_PROVISIONER
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, PersistentVolumeClaim, Pod
from tests.sim.volumes.place import Place

HOUR_MS = 3_600_000
DAY_S = 86_400


class NodeCache(dict[str, Node]):
    def list(self) -> list[Node]:
        return list(self.values())


class MemoryInventory(VolumeInventory):
    """An inventory without informers. Every pod uses every volume."""

    def __init__(self) -> None:
        self.nodes = NodeCache()
        self.stored: dict[str, PersistentVolume] = {}
        self.the_claim = PersistentVolumeClaim()
        self.users: list[Pod] = []

    def volumes(self) -> dict[str, PersistentVolume]:
        return dict(self.stored)

    def claim(self, volume: PersistentVolume) -> PersistentVolumeClaim:
        return self.the_claim

    def pods(self, *volumes: PersistentVolume) -> list[Pod]:
        return self.users

    def event(self, *_: Any) -> None:
        """No test reads the events."""

    async def patch(
        self, volume: PersistentVolume, annotations: Mapping[str, str | None], spec: Mapping[str, Any] | None = None
    ) -> PersistentVolume:
        for key, value in annotations.items():
            if value is None:
                volume.metadata.annotations.pop(key, None)
            else:
                volume.metadata.annotations[key] = value
        if spec is not None:
            volume.spec.persistentVolumeSource.csi.volumeHandle = spec["csi"]["volumeHandle"]
            volume.spec.persistentVolumeSource.csi.volumeAttributes.update(spec["csi"]["volumeAttributes"])
        return volume


class TermRig:
    """The cluster ``c1`` with the ready nodes ``home`` and ``other``, and the volume ``v`` in the directory
    ``present`` on ``home``. The rules keep only the last backup, unless ``settings`` say otherwise."""

    def __init__(self, **settings: Any) -> None:
        self.clock = ManualClock()
        self.place = Place()
        self.inventory = MemoryInventory()
        self.client = AsyncMock()
        self.client.list.return_value = SimpleNamespace(items=self.inventory.users, continue_token="")
        env = SimpleNamespace(clock=self.clock, rand=SeededRand(1), client=self.client)
        chosen = BackupSettings(**{"keep_last": 1, "keep_hourly": 0, "keep_daily": 0, "node_key_id": "k"} | settings)
        self.agents = AgentJobs(None, None, lambda: "c1", self.clock, lambda _: None)
        self.catalog = BackupCatalog(env, self.inventory, chosen, self.place, "c1", lambda: None)
        self.term = BackupTerm(env, chosen, self.inventory, self.agents, self.catalog, self.clock.monotonic())
        self.set_ready("home", "True")
        self.set_ready("other", "True")
        self.volume = self.add_volume("v", "present")

    def set_ready(self, name: str, status: str) -> None:
        ready = {"type": "Ready", "status": status, "lastTransitionTime": {"seconds": self.clock.wall_ms() // 1000}}
        node = Node(metadata={"name": name, "resourceVersion": "1"}, status={"conditions": [ready]})
        self.inventory.nodes[name] = node

    def add_volume(self, name: str, handle: str) -> PersistentVolume:
        source = {"csi": {"driver": LOCAL_PROVISIONER, "volumeHandle": handle, "volumeAttributes": {"node": "home"}}}
        spec = {"persistentVolumeSource": source, "claimRef": {"namespace": "default", "name": name}}
        self.inventory.stored[name] = PersistentVolume(metadata={"name": name, "resourceVersion": "1"}, spec=spec)
        return self.inventory.stored[name]

    def annotate(self, key: str, record: JsonRecord) -> None:
        self.volume.metadata.annotations[key] = record.encode()

    def add_backup(self, snapshot: str, *, hours_ago: int = 0, cluster: str = "c1", **fields: Any) -> VolumeBackup:
        """Put a backup into the place. The next sync finds it."""
        time_ms = self.clock.wall_ms() - hours_ago * HOUR_MS
        backup = VolumeBackup(**{"volume": "v", "handle": "present"} | fields, snapshot=snapshot, time_ms=time_ms)
        self.place.saved[snapshot] = "files"
        self.place.catalogs.setdefault(cluster, VolumeCatalog()).backups[backup.name] = backup
        return backup

    async def sync(self) -> None:
        await self.catalog.sync(clean_up=False, spared=())
        assert self.catalog.failure == ""

    async def clean_up(self, *spared: str) -> set[str]:
        """Delete the expired backups. Return the snapshots that remain."""
        await self.catalog.sync(clean_up=True, spared=spared)
        assert self.catalog.failure == ""
        return set(self.place.saved)
