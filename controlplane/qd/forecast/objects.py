"""Read the objects that a forecast needs, with one list for each kind."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from controlplane.base.errors import QuarterdeckError
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.client import ApiClient, ApiError, UnavailableError
from controlplane.client.backup_objects import list_backups, read_status
from controlplane.kube.backups import BackupPlan, VolumeBackup
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.kinds import info_of
from controlplane.kube.node_kinds import has_kubelet
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.admissionregistration_v1_pb2 import (
    MutatingWebhookConfiguration,
    ValidatingWebhookConfiguration,
)
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet, StatefulSet
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, Service
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.pb.k8s.storage_v1_pb2 import CSIDriver, CSINode, StorageClass

__all__ = ["KINDS", "ClusterObjects", "read_objects"]

T = TypeVar("T")

_PAGE: Final = 500
_VOLUMES: Final = "volumes are not fully considered"
_WEBHOOKS: Final = "webhooks that block may be missing"
#: The kinds without which a forecast is still useful, and what it then lacks. The worst loss comes first.
_OPTIONAL: Final[Mapping[type[Any], str]] = {
    Service: "Services without endpoints are missing",
    PodDisruptionBudget: "budgets that block are missing",
    PersistentVolumeClaim: _VOLUMES,
    PersistentVolume: _VOLUMES,
    StorageClass: _VOLUMES,
    MutatingWebhookConfiguration: _WEBHOOKS,
    ValidatingWebhookConfiguration: _WEBHOOKS,
    Namespace: "selectors of namespaces may be misjudged",
    ReplicaSet: "templates with a nodeName are not noticed",
    StatefulSet: "templates with a nodeName and the order of pods are not noticed",
    Job: "Jobs are assumed to replace their pods",
    CSIDriver: "all CSI volumes are assumed to need an attachment",
    CSINode: "limits on the volumes of a node are ignored",
}
KINDS: Final[Sequence[type[Any]]] = (Node, Pod, *_OPTIONAL)


@dataclass(slots=True)
class ClusterObjects:
    """The objects of a cluster.

    Attributes:
        lists: the objects as the API sent them, by message class. A kind that could not be read is absent.
        backups: None if they could not be read.
        unread: a sentence for each kind or object that could not be read.
        version: the API server's version if ``sources`` has read the objects. It is empty if it is unknown.
    """

    lists: dict[type[Any], Sequence[Any]] = field(default_factory=dict)
    backup_plan: BackupPlan = field(default_factory=lambda: BackupPlan(enabled=False))
    backups: Sequence[VolumeBackup] | None = ()
    unread: list[str] = field(default_factory=list)
    version: str | None = None

    def lacks(self, kind: type[Any], why: str) -> None:
        """Record that a kind is unknown. Raises QuarterdeckError if no forecast is possible without it."""
        subject = f"cannot read {info_of(kind).resource.partition('.')[0]}"
        if kind not in _OPTIONAL:
            raise QuarterdeckError(f"{subject}, so there is no forecast: {why}")
        self.unread.append(f"{subject}, so {_OPTIONAL[kind]}: {why}")

    def parse(self, kind: type[T]) -> list[T]:
        """The objects of a kind as typed messages. Invalid objects are added to ``unread``."""
        message: Any = kind
        parsed = []
        for one in self.lists.get(kind, ()):
            let_others_run()
            try:
                parsed.append(one if isinstance(one, message) else as_message(one, message))
            except ValueError as error:
                self.unread.append(f"{kind.__name__} {queue_key(one)} is invalid, and is left out: {error}")
        return parsed


async def read_objects(client: ApiClient, *, has_majority: bool = True) -> ClusterObjects:
    """Read all namespaces. Without a majority, read the last state of one replica.

    Raises:
        ApiError: no replica answers, or nodes or pods cannot be listed.
    """
    found = ClusterObjects()

    async def read(kind: type[Any]) -> None:
        items: list[Any] = []
        row, token = info_of(kind).as_type, ""
        while True:
            page = await client.list(row, limit=_PAGE, continue_token=token, serializable=not has_majority)
            items += page.items
            if not (token := page.continue_token):
                found.lists[kind] = items
                return

    async def read_backups() -> None:
        found.backups = None
        if has_majority:  # these reads would wait for it
            status = await read_status(client)
            found.backup_plan = status.plan if status else found.backup_plan
            found.backups = await list_backups(client, status.plan.place_id) if status else ()

    await read(Node)
    await read(Pod)
    skipped = (CSINode,) if any(map(has_kubelet, found.lists[Node])) else (CSINode, CSIDriver, Job)
    kinds = [kind for kind in _OPTIONAL if kind not in skipped]
    errors = await asyncio.gather(*map(read, kinds), read_backups(), return_exceptions=True)
    for kind, error in zip((*kinds, None), errors, strict=True):
        if isinstance(error, ApiError) and not isinstance(error, UnavailableError):
            if kind is None:
                found.unread.append(f"cannot read backups, so their age is unknown: {error.message}")
            else:
                found.lacks(kind, error.message)
        elif error is not None:
            raise error
    return found
