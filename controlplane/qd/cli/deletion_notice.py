"""Says what ``qd delete`` does to machines and volumes, before it asks or deletes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from controlplane.client import ApiError, NotFoundError
from controlplane.kube.objects import AGENT_HTTP_PORT
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from controlplane.qd.cli.objects import ObjectQuery
from controlplane.qd.cli_common.common import CliSettings, err

if TYPE_CHECKING:
    from controlplane.client.http_client import HttpClient

__all__ = ["announce_deletion"]

_KINDS = frozenset({"Namespace", "Node", "PersistentVolume", "PersistentVolumeClaim"})


async def announce_deletion(settings: CliSettings, http: HttpClient, chosen: Sequence[ObjectQuery]) -> list[str]:
    """Print the consequences, and return the machines whose certificates the deletion may revoke."""
    if not (core := [one for one in chosen if one.path.startswith("/api/") and one.info.kind in _KINDS]):
        return []
    # These imports are slow.
    from controlplane.kube.backups import claim_of, node_of
    from controlplane.qd.machine.volumes import describe_volumes

    named = {(one.info.kind, f"{one.namespace}/{one.name}" if one.info.namespaced else one.name) for one in core}

    def fate(volume: PersistentVolume) -> str:
        owners = {
            ("Namespace", volume.spec.claimRef.namespace),
            ("PersistentVolume", volume.metadata.name),
            ("PersistentVolumeClaim", claim_of(volume)),
        }
        if named & owners and volume.spec.persistentVolumeReclaimPolicy == "Delete":
            return "this deletes"
        return f"{node_of(volume)} keeps" if ("Node", node_of(volume)) in named else ""

    async with settings.connected() as api:
        for line in await describe_volumes(api, fate):
            err.print(line)
    nodes = {one.name: await _has_agent(http, one) for one in core if one.info.kind == "Node"}
    return await _machines_among(settings, nodes) if set(nodes.values()) - {False} else []


async def _has_agent(http: HttpClient, node: ObjectQuery) -> bool | None:
    """Only an agent registers its deleted node again at once; a kubelet does so at its next start. None: no node."""
    try:
        return AGENT_HTTP_PORT in (await http.ask("GET", node.path))["metadata"].get("annotations", {})
    except ApiError as error:  # the deletion reports it
        return None if isinstance(error, NotFoundError) else False


async def _machines_among(settings: CliSettings, nodes: dict[str, bool | None]) -> list[str]:
    # These imports are slow.
    from controlplane.qd.machine.removal import is_being_removed
    from controlplane.qd.procedures.revocation import machine_credentials

    if await machine_credentials(settings) is None:
        return []
    async with settings.admin() as admin:
        is_resumed = await is_being_removed(admin, list(nodes))
    if machines := [name for name, has_agent in nodes.items() if has_agent or is_resumed]:
        err.print(
            f"this revokes the certificates of {', '.join(machines)}, unless the machine answers or has a "
            "control-plane replica. A revoked machine stops its pods, keeps its volumes and needs a new token to return"
        )
    return machines
