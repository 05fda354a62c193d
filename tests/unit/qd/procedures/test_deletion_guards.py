"""What drains, restores and the commands of a local cluster refuse to delete."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.client.interface import ApiError
from controlplane.kube.backups import VolumeBackup
from controlplane.local.processes import ProcessError
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolumeClaim, Pod
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from controlplane.qd.procedures.eviction import NodeEviction
from controlplane.qd.procedures.volumes import claims
from tests.unit.qd.cli.commands import qd

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("force", [False, True])
async def test_a_drain_evicts_a_pod_without_a_controller_only_by_force(force: bool) -> None:
    client = AsyncMock()
    client.list.return_value = SimpleNamespace(items=[Pod()], continue_token="")
    await NodeEviction(client, "n", ManualClock(), print, force=force).run(0)
    assert client.evict.called == force


@pytest.mark.parametrize("is_unknown", [False, True])
async def test_a_restored_volume_stays_if_its_claim_may_have_been_created(is_unknown: bool) -> None:
    client = AsyncMock()
    client.create.side_effect = [None, ApiError(Code.UNAVAILABLE, "no answer", unknown_outcome=is_unknown)]
    with pytest.raises(ApiError):
        await claims._create(client, claims.ClaimRestore(VolumeBackup(), PersistentVolumeClaim(), None))
    assert client.delete.called != is_unknown


@pytest.mark.parametrize("command", ["down --destroy", "remove-node node-1"])
def test_a_dry_run_deletes_nothing_of_a_local_cluster(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = LocalCluster.create(tmp_path, plan(replicas=1, nodes=1, port_base=21_000, tls=False))
    monkeypatch.setattr(CliSettings, "local", lambda _: cluster)
    assert qd("local", *command.split(), "--dry-run").stdout.startswith("would ")
    assert LocalCluster.open(tmp_path).names == ["r1", "node-1"]


def test_the_data_of_running_processes_is_not_destroyed(tmp_path: Path) -> None:
    cluster = MagicMock(root=tmp_path, running=lambda: ["etcd-1"], store_dir=lambda _: tmp_path)
    with pytest.raises(ProcessError, match="still running"):
        LocalCluster.destroy(cluster)
    with pytest.raises(ProcessError, match="is running"):
        LocalCluster.destroy_store_data(cluster, "etcd-1")
