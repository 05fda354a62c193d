"""The state that the parts of the backup controller share. A new manager or new settings begin a new term."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from controlplane.client.interface import ApiError, ConflictError, FencedError, NotFoundError
from controlplane.controllers.backups.agents import AgentJobs
from controlplane.controllers.backups.catalog import BackupCatalog
from controlplane.controllers.backups.inventory import VolumeInventory
from controlplane.controllers.base import Environment
from controlplane.kube.backups import BackupReport, BackupSettings, claim_of, is_ephemeral
from controlplane.kube.volume_groups import volume_groups
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume

__all__ = ["BackupTerm", "VolumeGroup"]

VolumeGroup = Sequence[PersistentVolume]


@dataclass(slots=True)
class BackupTerm:
    """``report`` collects the messages of the current round of decisions."""

    env: Environment
    settings: BackupSettings
    inventory: VolumeInventory
    agents: AgentJobs
    catalog: BackupCatalog
    began_s: float
    report: BackupReport = field(default_factory=BackupReport)

    def groups(self) -> list[list[PersistentVolume]]:
        """The volumes that have a claim and outlive their pods, in the groups that change together."""
        inventory = self.inventory
        claims = ((volume, inventory.claim(volume)) for volume in inventory.volumes().values())
        lasting = (volume for volume, claim in claims if claim is not None and not is_ephemeral(claim))
        return volume_groups(lasting, inventory.pods, self.catalog.current)

    def has_directory(self, node: str, handle: str) -> bool:
        """Whether a node is ready, and had a directory at its last answer."""
        return self.inventory.is_ready(node) and handle in self.agents.handles.get(node, ())

    @contextmanager
    def isolating(self, volumes: VolumeGroup, what: str) -> Iterator[None]:
        """Report an error of the API as a failure of these volumes, so that the work on other volumes goes on."""
        try:
            yield
        except FencedError:
            raise
        except ConflictError, NotFoundError:
            return  # the cache will show the change, and the next round decides again
        except ApiError as error:
            self.report.failures.update({claim_of(one): f"{what}: {error}" for one in volumes})
