"""Brings back the volumes after ``qd server --restore``.

The command plans this from the restored state, and saves the plan in the machine's folder. When the replica serves, the
machine removes the lost nodes and orders the restores. It repeats that at each start until it has succeeded.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError
from controlplane.base.files.presence import exists, is_dir
from controlplane.base.formats.wording import some_of
from controlplane.base.security.pki import write_private
from controlplane.client import AlreadyExistsError, ApiClient, ApiError, ConflictError, GrpcClient, NotFoundError
from controlplane.client.backup_objects import (
    backup_in,
    give_order,
    list_local_volumes,
    list_objects,
    read_settings,
    recreated_pod,
    write_settings,
)
from controlplane.client.storage_objects import read
from controlplane.kube.backups import (
    NAME,
    NAMESPACE,
    NEXT_RESTORE,
    RESTORE,
    RESTORED,
    BackupStatus,
    JsonRecord,
    OrderCause,
    RestoreOrder,
    claim_of,
    complete_backups,
    current_backup,
    handle_of,
    is_local,
    moment_text,
    node_of,
    order_of,
)
from controlplane.kube.volume_lineage import earlier_volumes
from controlplane.kube.volumes import claims_of
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, Pod
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.recovery.place import moved_to
from controlplane.transport.tls import Reloader

__all__ = ["VolumeRecovery", "finish_recovery", "plan_recovery"]

_FILE: Final = "restore.json"
_RETRY_S: Final = 1.0
_NAMED_MAX: Final = 5


@dataclass(frozen=True, slots=True)
class VolumeRecovery(JsonRecord):
    """What remains to do after the objects were restored.

    Attributes:
        id: the id of the orders.
        place, environment: the place that the cluster was restored from, and that gets its next backups. Empty: the
            cluster was restored from other files, and makes no backups until the user enables them.
        nodes: the UIDs of the lost nodes, by name.
        backups: the name of the backup for each volume.
        predecessor: the id of the cluster that was restored.
    """

    id: str = ""
    place: str = ""
    environment: dict[str, str] = field(default_factory=dict, repr=False)
    nodes: dict[str, str] = field(default_factory=dict)
    backups: dict[str, str] = field(default_factory=dict)
    predecessor: str = ""

    def save(self, folder: Path) -> None:
        write_private(folder / _FILE, self.encode().encode())


def plan_recovery(
    snapshot: Path,
    folder: Path,
    machine: MachineSettings,
    survivors: Collection[str] | None,
    recovery: VolumeRecovery,
    present: Collection[str] | None = None,
    place_id: str = "",
) -> tuple[VolumeRecovery | None, list[str]]:
    """Complete ``recovery`` for the first machine, and describe the fate of each volume. The plan is None if the
    cluster had no backups of volumes. Raises ConfigError if a survivor is unknown. Blocks.

    Args:
        survivors: the nodes that still have their volumes. None: all.
        present: the short ids of restic's snapshots; None: unknown. An earlier state lists backups that have expired.
        place_id: the id of the place that has the backups. The default is the place in the state's settings.
    """
    from controlplane.recovery.resources import ObjectId, contents_of  # a slow import that other starts do not need

    name, encryption = machine.name, machine.replica_flag("--encryption-provider-config")
    contents = contents_of(snapshot, folder / encryption if encryption else None)
    by_kind = defaultdict(list)
    for which, obj in contents.objects.items():
        by_kind[contents.info(which).kind].append(obj)
    nodes = {node.metadata.name: node.metadata.uid for node in by_kind["Node"]}
    is_in_place = survivors is None
    if survivors is None:
        survivors = nodes.keys()
    if unknown := sorted(set(survivors) - nodes.keys()):
        raise ConfigError(f"--keep-node {unknown[0]}: the backup has no such node; it has {', '.join(sorted(nodes))}")
    stored = contents.objects.get(ObjectId("ConfigMap", NAMESPACE, NAME))
    if stored is not None:
        place_id = place_id or BackupStatus.of(stored.data).plan.place_id
    backups = [one for one in map(backup_in, by_kind["VolumeBackup"]) if one is not None and one.place_id == place_id]
    backups = complete_backups(one for one in backups if present is None or one.snapshot[:8] in present)
    volumes = [volume for one in by_kind["PersistentVolume"] if (volume := read(one, PersistentVolume))]

    def has_files(volume: PersistentVolume) -> bool:
        node = node_of(volume)
        return node in survivors or (node == name and is_dir(folder / "node" / "volumes" / handle_of(volume)))

    chosen = {}
    lines = [] if is_in_place else _describe_uncovered(volumes, has_files)
    if contents.unreadable:
        lines.append(f"these objects cannot be read: {some_of(sorted(contents.unreadable), _NAMED_MAX)}")
    for volume in sorted((one for one in volumes if is_local(one) and one.status.phase == "Bound"), key=claim_of):
        node, backup = node_of(volume), current_backup(volume, backups)
        if has_files(volume):
            lines.append(f"volume {claim_of(volume)}: keeps its files on {node}")
        elif backup is None:
            lines.append(
                f"! volume {claim_of(volume)} has no backup, so its pod will not start. Bring back {node} with its "
                "files, or delete the claim and its pod to start empty"
            )
        else:
            chosen[volume.metadata.name] = backup.name
            lines.append(
                f"volume {claim_of(volume)}: as of {moment_text(backup.time_ms)}, snapshot {backup.snapshot[:8]}"
            )
            if earlier := earlier_volumes(backup, volume, backups):
                reference = volume.spec.claimRef
                lines.append(
                    f"! the claim {claim_of(volume)} was created again after {moment_text(earlier[0].time_ms)}. For "
                    f"its earlier files, run `qd backup restore -n {reference.namespace} --claim {reference.name} "
                    f"--volume {earlier[0].volume}` afterwards"
                )
    if stored is None:
        return None, lines
    lost = {node: uid for node, uid in nodes.items() if node != name and node not in survivors}
    if lost:
        lines.append(f"removing the lost nodes {', '.join(sorted(lost))}; volumes are restored where their pods start")
    return replace(recovery, nodes=lost, backups=chosen), lines


def _describe_uncovered(
    volumes: Iterable[PersistentVolume], has_files: Callable[[PersistentVolume], bool]
) -> list[str]:
    """Name the volumes that had files on a lost machine, and that no restore order covers."""
    lines = []
    for volume in volumes:
        source, phase = volume.spec.persistentVolumeSource, volume.status.phase
        is_retained = phase == "Released" and volume.spec.persistentVolumeReclaimPolicy == "Retain"
        if is_retained and is_local(volume) and not has_files(volume):
            why = "its claim was deleted"
        elif (is_retained or phase == "Bound") and (source.HasField("hostPath") or source.HasField("local")):
            why = "backups do not cover a machine's own paths and devices"
        else:
            continue
        lines.append(
            f"! the files of volume {volume.metadata.name} ({claim_of(volume)}) are not restored, because {why}"
        )
    return lines


async def finish_recovery(folder: Path, endpoint: str, say: Callable[[str], None], clock: Clock) -> None:
    """Carry out the plan in a machine's folder, if there is one. ``endpoint`` is its replica."""
    path, said = folder / _FILE, ""
    if not exists(path):
        return
    if (recovery := VolumeRecovery.decode(path.read_text())) is None:
        raise ConfigError(f"{path} is damaged; remove it, and run `qd backup move` for each lost node")
    pods: list[Pod] | None = None
    while True:
        try:
            async with GrpcClient([endpoint], credentials=Reloader(pki_of(folder).admin)) as client:
                if pods is None:  # list only once: after a failed attempt, pods that must be created again may be gone
                    pods = [pod for pod in await list_objects(client, Pod) if pod.spec.nodeName in recovery.nodes]
                await _carry_out(recovery, pods, client, clock)
            break
        except ApiError as error:
            if str(error) != said and not isinstance(error, ConflictError):
                say(f"the restore of the volumes has not begun, and is tried again: {(said := str(error))}")
        await clock.sleep(_RETRY_S)
    path.unlink()


async def _carry_out(recovery: VolumeRecovery, pods: list[Pod], client: ApiClient, clock: Clock) -> None:
    """``pods`` are the pods of the lost nodes. A controller deletes them as soon as their nodes are removed."""
    settings = await read_settings(client)
    if settings is not None and recovery.place:
        moved = replace(moved_to(settings, recovery.place, recovery.environment), predecessor=recovery.predecessor)
        await write_settings(client, replace(moved, cluster_id="", since_ms=clock.wall_ms()))
    # Remove the nodes first: they still look ready, so the scheduler would choose them.
    for name, uid in recovery.nodes.items():
        with contextlib.suppress(NotFoundError, ConflictError):  # a new machine may have that name already
            await client.delete(Node, name, uid=uid)
    groups = defaultdict(list)
    for volume in await list_local_volumes(client):
        if backup := recovery.backups.get(volume.metadata.name):
            groups[volume.spec.claimRef.namespace, backup.rpartition("-")[2]].append(volume)  # by snapshot
    for volumes in groups.values():
        orders = (order_of(one, annotation) for one in volumes for annotation in (RESTORE, NEXT_RESTORE, RESTORED))
        if not any(order and order.id == recovery.id for order in orders):
            group = {one.metadata.name: recovery.backups[one.metadata.name] for one in volumes}
            first = group[volumes[0].metadata.name]
            order = RestoreOrder(recovery.id, first, lost=True, group=group, cause=OrderCause.NEW_CLUSTER)
            await give_order(client, volumes[0], order)
    for pod in pods:
        meta = pod.metadata
        with contextlib.suppress(NotFoundError, ConflictError):
            await client.delete(Pod, meta.name, namespace=meta.namespace, uid=meta.uid, grace_period_s=0)
        if claims_of(pod) and (again := recreated_pod(pod)) is not None:
            with contextlib.suppress(AlreadyExistsError):
                await client.create(again)
