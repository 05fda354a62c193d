"""Keeps the installation of a local cluster through a restore that replaces its data directories."""

from __future__ import annotations

import asyncio
import os
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.client import ApiError, OperatorClient
from controlplane.client.backup_objects import read_settings, write_settings
from controlplane.kube.backups import BackupSettings, handle_of, node_of
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from controlplane.qd.cli_common.common import Client, err
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.installation import stopped_installation
from controlplane.qd.machine.backups import ClusterKeys
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.old_access.grants import Grant
from controlplane.qd.procedures.backups.location import resume_backups
from controlplane.qd.procedures.old_access import decide_for_snapshot, local_encryption
from controlplane.qd.procedures.whole_restore.differences import print_settings
from controlplane.qd.procedures.whole_restore.missing import describe_missing
from controlplane.raft.snapshots import read_snapshot_file
from controlplane.recovery.carry_over import for_new_cluster
from controlplane.recovery.download import download_installation
from controlplane.recovery.etcd_snapshot import convert_etcd_snapshot
from controlplane.recovery.installation import Installation
from controlplane.recovery.place import BackupPlace
from controlplane.recovery.readability import read_encryption
from controlplane.recovery.restore import RestoreChoices
from controlplane.store.snapshot import load

__all__ = ["LocalSettings"]


class LocalSettings:
    """The installation during one restore. Raises ConfigError if the cluster cannot follow the choices.

    Attributes:
        kept: the installation after the restore. None: the present one is lost, so the snapshot's returns.
        differences: the lines that :meth:`compare` has printed.
        missing: the lines about what the compared snapshot does not bring back.
        grants: what the owner has chosen to grant, once :meth:`compare` has read a snapshot.
    """

    def __init__(self, cluster: LocalCluster, choices: RestoreChoices, old_access: OldAccess | None = None) -> None:
        if cluster.spec.store and choices.with_settings:
            raise ConfigError(
                "--with-settings does not work on etcd, because the replicas write the present settings back after "
                "etcd's own restore. Change the settings afterwards with their commands"
            )
        self._cluster = cluster
        self._choices = replace(choices, encryption_config=local_encryption(cluster))
        self._old_access = old_access
        self.grants: list[Grant] | None = None
        self.kept: Installation | None = None
        self.differences: list[str] = []
        self.missing: list[str] = []

    async def compare(self, snapshot: Path) -> None:
        """Check the encryption keys, decide about the installation, and print the differences that are new."""
        with tempfile.TemporaryDirectory(dir=self._cluster.root) as scratch:
            if self._cluster.spec.store:
                converted = Path(scratch, "etcd.snapshot")
                try:
                    await asyncio.to_thread(convert_etcd_snapshot, snapshot, converted)
                except ConfigError as error:  # etcd can restore a file without objects
                    err.print(f"! the settings cannot be compared: {error}")
                    return
                snapshot = converted
            await self._compare(snapshot)

    async def _compare(self, snapshot: Path) -> None:
        state = await asyncio.to_thread(lambda: load(read_snapshot_file(snapshot)[1]))
        self._choices.check_readable(state.keyspace)
        self.missing = await asyncio.to_thread(describe_missing, snapshot, self._choices, self._has_files)
        if self.grants is None:
            self.grants = await decide_for_snapshot(
                snapshot,
                self._cluster.pki,
                self._old_access,
                local_folder=self._cluster.root,
                encryption=self._choices.encryption_config,
            )
        if (present := await self._present()) is None:
            return
        saved = Installation.of(state)
        if self._cluster.spec.store:  # etcd's file does not name the cluster
            saved = replace(saved, cluster_id=present.cluster_id)
        kept, differences = self._choices.decide(present, saved)
        news = [line for line in differences if line not in self.differences]
        print_settings(news, with_settings=self._choices.with_settings)
        self.kept, self.differences = (
            for_new_cluster(kept, read_encryption(self._choices.encryption_config)),
            differences,
        )

    def _has_files(self, volume: PersistentVolume) -> bool:
        return os.path.isdir(self._cluster.node_dir(node_of(volume)) / "volumes" / handle_of(volume))

    async def _present(self) -> Installation | None:
        cluster = self._cluster
        running = [one for one in cluster.spec.replicas if cluster.processes.pid(one.name)]
        if not running:
            return await asyncio.to_thread(stopped_installation, cluster, err.print)
        for replica in running:
            with suppress(ApiError):  # the restore compares again when it has stopped the replicas
                async with OperatorClient(replica.client, credentials=cluster.credentials()) as client:
                    return await download_installation(client)
        return None

    async def continue_backups(self, api: Client) -> None:
        """Let the restored cluster, which has a new id, write to the location that the replaced one was using, or else
        to the one that it was restored from."""
        try:
            async with OperatorClient(
                self._cluster.spec.endpoints[0], credentials=self._cluster.credentials()
            ) as first:
                own_id = (await first.status()).cluster_id
            if self.kept is not None and self.kept.cluster_id != own_id:
                await self._inherit_backups(api, f"{self.kept.cluster_id:016x}", f"{own_id:016x}")
            await resume_backups(api, own_id, self._choices.location, self._save_keys)
        except QuarterdeckError as error:
            err.print(f"! the restored cluster may make no backups until you run `qd backup enable`: {error}")

    async def _inherit_backups(self, api: Client, former: str, own: str) -> None:
        if (settings := await read_settings(api)) is not None and settings.is_active_in(former):
            settings = replace(settings, cluster_id=own, predecessor=former, since_ms=SystemClock().wall_ms())
            await asyncio.to_thread(self._save_keys, settings)
            await write_settings(api, settings)

    def _save_keys(self, settings: BackupSettings) -> None:
        spec = self._cluster.spec
        keys = ClusterKeys({"cluster_cidr": spec.cluster_cidr, "service_cidr": spec.service_cidr}, {})
        BackupPlace(settings).save_cluster_keys(keys.encode())
