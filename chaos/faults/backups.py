"""Faults of backups: their location is lost, or the leader does not archive.

Invariant: these faults use only a backup location of their own, and refuse a cluster that has another one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from chaos.cluster.cluster import TestCluster
from chaos.cluster.commands import run_qd
from chaos.cluster.selectors import quorum_lost
from chaos.cluster.undo import JSON, FaultError, ImpossibleError, Injection, Undo
from chaos.faults.fault import Fault
from chaos.faults.process import restart
from chaos.parameters import Parameter, checked
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.client.backup_objects import read_settings
from controlplane.kube.backups import BackupSettings

__all__ = ["FAULTS"]

#: Replicas take a location without this file for one that is not mounted.
_MARKER: Final = "place.json"
_HIDDEN: Final = "place.json.hidden"


def _location(cluster: TestCluster) -> Path:
    return cluster.driver.root.resolve() / "chaos" / "backups"


async def _settings(cluster: TestCluster) -> BackupSettings:
    return await cluster.patiently(lambda: read_settings(cluster.client)) or BackupSettings()


class EnableBackups(Fault):
    """Backups are enabled."""

    name = "backups"
    doc = "enable backups to chaos/backups in the cluster's folder, unless it has its own; healing disables them"
    target = ""
    params: Mapping[str, Parameter] = {}
    prepares = True

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        return Injection(self.name, (), {}, (Undo(self.name, {}),), quorum_lost=False, says="enable backups")

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        if (await _settings(cluster)).place not in ("", str(_location(cluster))):
            raise ImpossibleError("the cluster has its own backup location, which no fault touches; use a new cluster")
        _location(cluster).mkdir(mode=0o700, exist_ok=True)
        if why := await run_qd(cluster.driver, "backup", "enable", str(_location(cluster))):
            raise FaultError(why)
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        is_ours = (await _settings(cluster)).place == str(_location(cluster))
        if is_ours and (why := await run_qd(cluster.driver, "backup", "disable")):
            raise FaultError(why)


class BackupLoss(Fault):
    """The backup location is no longer mounted."""

    name = "backup-loss"
    doc = "make the backup location look unmounted, until healed; needs `backups`"
    target = ""
    params: Mapping[str, Parameter] = {}

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        says = "the backup location is not mounted"
        return Injection(self.name, (), {}, (Undo(self.name, {}),), quorum_lost=False, says=says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        active = [entry.injection.fault for entry in cluster.undo.entries]
        if EnableBackups.name not in active or active.count(self.name) > 1:
            raise ConfigError(f"{self.name}: there is no location to lose; first use the action {EnableBackups.name}")
        (_location(cluster) / _MARKER).rename(_location(cluster) / _HIDDEN)
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        with suppress(FileNotFoundError):
            (_location(cluster) / _HIDDEN).rename(_location(cluster) / _MARKER)


class NoArchive(Fault):
    """A replica runs without ``--archive``."""

    name = "no-archive"
    doc = "restart a control-plane replica without --archive, and let it lead again if it led; healing restarts it"
    target = "leader"
    params: Mapping[str, Parameter] = {}

    def missing(self, cluster: TestCluster) -> str | None:
        if cluster.driver.spec.store:
            return "a lease in etcd decides who leads here, so leadership cannot be moved"
        return None if cluster.driver.spec.archive else "the cluster has no archive"

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        checked(self.name, params, self.params)
        if len(targets) != 1 or targets[0] not in cluster.seen.replicas:
            raise ConfigError(f"{self.name}: {', '.join(targets)}: must be one replica")
        undo = (Undo(self.name, {"name": targets[0]}),)
        says = f"restart {targets[0]} without --archive"
        return Injection(self.name, tuple(targets), {}, undo, quorum_lost=quorum_lost(cluster.seen, targets), says=says)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        spec = cluster.driver.spec
        cluster.local.spec = replace(spec, archive="")  # only in memory, so every later start has the archive
        try:
            await restart(cluster, injection.victims[0], lambda: None)
        finally:
            cluster.local.spec = spec
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        await restart(cluster, undo.args["name"], lambda: None, keep_leader=False)


FAULTS: Final[tuple[Fault, ...]] = (EnableBackups(), BackupLoss(), NoArchive())
