"""What the commands of a machine keep when they replace keys, copies, members and nodes."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import ConfigError
from controlplane.pb.etcd.rpc_pb2 import Member
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.machine import backups, etcd_access, rejoin, removal, restored
from controlplane.qd.machine.settings import MachineSettings
from controlplane.recovery.names import SnapshotName
from tests.unit.qd.cli.commands import qd

pytestmark = pytest.mark.quick

MACHINE = MachineSettings("m1", "127.0.0.1", cluster_cidr="127.128.0.0/16")


def write(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_the_saved_keys_of_another_authority_are_not_overwritten(tmp_path: Path) -> None:
    place = backups.backups_of(tmp_path)
    write(place / backups.KEYS_FILE, "the keys of the lost cluster")
    write(tmp_path / "pki/ca.crt", "a new authority")
    backups.save_keys(MACHINE, tmp_path)
    assert "the keys of the lost cluster" in [path.read_text() for path in place.iterdir()]


async def test_a_node_keeps_its_newest_copy_if_the_replica_that_it_asks_is_behind(tmp_path: Path) -> None:
    older, newer = (f"00000000000000c1/snapshots/{SnapshotName(1, index, 1, 1, encrypted=True)}" for index in (5, 9))
    offered = {older: 0, f"{older}.json": 0}
    for name in (*offered, newer):
        write(backups.backups_of(tmp_path) / name)
    await backups.fetch_copy(tmp_path, AsyncMock(return_value={"files": offered}))
    assert (backups.backups_of(tmp_path) / newer).exists()


async def test_no_cluster_is_founded_on_an_etcd_that_has_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("StoreConfig", "EtcdConnection", "RemoteKV", "save_access"):
        monkeypatch.setattr(etcd_access, name, MagicMock())
    monkeypatch.setattr(etcd_access, "check_permissions", AsyncMock())
    monkeypatch.setattr(etcd_access, "count_keys", AsyncMock(return_value=7))
    with pytest.raises(ConfigError, match="already has a cluster"):
        await etcd_access.choose_store(tmp_path, SimpleNamespace(endpoints=["etcd"]), is_new_cluster=True)


def test_a_machine_that_joins_another_cluster_keeps_the_keys_and_data_of_its_former_one(tmp_path: Path) -> None:
    write(tmp_path / "pki/ca.key", "key")
    write(tmp_path / "replica/wal/1", "log")
    earlier = write(tmp_path / "replica" / f"{rejoin._KEPT}1" / "founding")
    rejoin._set_aside(tmp_path, MACHINE, MagicMock(), print, is_own=False, is_related=False)
    kept = [path.read_text() for name in ("pki/ca.key", "wal/1") for path in tmp_path.glob(f"replica/*/{name}")]
    assert (kept, earlier.exists()) == (["key", "log"], True)


def test_a_dry_run_of_uninstall_deletes_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    MACHINE.save(tmp_path)
    monkeypatch.setattr("controlplane.qd.cli.uninstall.stop_machine", MagicMock())
    data = write(tmp_path / "replica/wal/1")
    assert qd("uninstall", "--data-dir", str(tmp_path), "--dry-run", "--yes").exit_code == 0
    assert data.exists()


async def test_a_member_that_has_joined_again_is_not_removed_or_revoked() -> None:
    admin = MagicMock(members=AsyncMock())
    admin.lock().__aenter__.return_value = AsyncMock()
    admin.members.members.return_value = [Member(ID=2, name="m2")]
    with pytest.raises(removal.MaintenanceError, match="has joined again"):
        await removal.remove_member(admin, "m2", 1, revokes=False)


async def test_a_deleted_node_keeps_its_certificates_while_it_is_a_member(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removal, "reserved_names", AsyncMock(return_value=set()))
    monkeypatch.setattr(removal, "list_objects", AsyncMock(return_value=[]))
    monkeypatch.setattr(removal, "revoke_machines", revoke := AsyncMock())
    admin = AsyncMock(say=print)
    admin.members.members.return_value = [Member(name="member")]
    await removal.revoke_absent(admin, ["member", "gone"])
    revoke.assert_called_once_with(admin, ["gone"])


async def test_a_restore_deletes_lost_nodes_and_pods_by_uid_so_that_successors_stay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(restored, "read_settings", AsyncMock(return_value=None))
    monkeypatch.setattr(restored, "list_local_volumes", AsyncMock(return_value=[]))
    client, recovery = AsyncMock(), restored.VolumeRecovery(nodes={"m1": "lost node"})
    await restored._carry_out(recovery, [Pod(metadata={"uid": "lost pod"})], client, ManualClock())
    assert [call.kwargs.get("uid") for call in client.delete.call_args_list] == ["lost node", "lost pod"]
