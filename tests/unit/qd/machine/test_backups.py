"""The default backups of a machine, their copy on machines without a replica, and the restore from both."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from controlplane.__main__ import main as replica
from controlplane.base.errors import ConfigError
from controlplane.client.backup_objects import VOLUME_BACKUPS, backup_object
from controlplane.controllers.autoscaler_settings import AutoscalerSettings
from controlplane.kube.backups import NAME, NAMESPACE, VolumeBackup
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.kinds import info_of
from controlplane.kube.volumes import LOCAL_PROVISIONER
from controlplane.local.pki import Pki
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, PersistentVolume
from controlplane.qd.machine import backups
from controlplane.qd.machine.cluster_settings import ClusterSettings
from controlplane.qd.machine.flags import names_of
from controlplane.qd.machine.restored import VolumeRecovery, plan_recovery
from controlplane.qd.machine.running import replica_argv
from controlplane.qd.machine.settings import MachineSettings, backups_of, pki_of
from controlplane.qd.procedures.snapshots.source import Source
from controlplane.qd.procedures.whole_restore.first_machine import restore_cluster
from controlplane.recovery.config import BackupConfig
from controlplane.recovery.object_store import open_objects
from controlplane.recovery.point_in_time import materialize
from controlplane.recovery.repository import Repository
from controlplane.recovery.resources import Contents, ObjectId
from controlplane.replica.config import AuditConfig, ReplicaConfig, is_shared_flag
from controlplane.transport.tls import TlsFiles
from tests.unit.qd.cli.commands import qd
from tests.unit.recovery.support import Life

OLD = MachineSettings(
    "m1", "127.0.0.1", cluster_token="old", cluster_cidr="127.130.0.0/16", service_cidr="127.97.0.0/16",
    cluster=ClusterSettings(accept_tokens=True),
)  # fmt: skip
NEW = {"name": "n1", "address": "127.0.0.1"}


@pytest.fixture(autouse=True)
def no_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.qd.machine.founding.check_ports", lambda _machine, **_: None)
    monkeypatch.setattr("controlplane.qd.machine.requirements._why_no_nftables", lambda: "not in this test")


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """The folder of the only replica."""
    Pki.create(tmp_path / "m1" / "pki")
    backups.save_keys(OLD, tmp_path / "m1")
    return tmp_path / "m1"


@pytest.fixture
def state(old: Path) -> Life:
    made = Life(backups_of(old))
    save(made)
    return made


def save(state: Life) -> None:
    state.put(b"password", b"swordfish")
    state.now_ms += 1000
    state.save()


async def copy(old: Path, node: Path) -> None:
    async def ask(request: Mapping[str, Any]) -> Any:
        return backups.read_outbox(old, request)

    backups.fill_outbox(old)
    await backups.fetch_copy(node, ask)


async def test_the_copy_gets_new_snapshots_after_a_clock_was_ahead(old: Path, state: Life, tmp_path: Path) -> None:
    for jump_ms in (86_400_000, -86_400_000):
        state.now_ms += jump_ms
        save(state)
        await copy(old, tmp_path / "node")
    copied = Repository(open_objects(str(backups_of(tmp_path / "node"))), state.repository.cluster)
    assert copied.snapshots()[0].index == state.repository.snapshots()[0].index


def flags(machine: MachineSettings) -> dict[str, Any]:
    argv = replica_argv(machine, Path("/d"), TlsFiles(Path("ca"), Path("crt"), Path("key")))
    return replica.make_context("replica", argv[3:]).params


def test_a_replica_saves_a_snapshot_every_hour_unless_the_user_has_chosen_otherwise() -> None:
    assert (flags(OLD)["archive"], flags(OLD)["archive_snapshot_every"]) == ("/d/backups", "3600s")
    own = flags(replace(OLD, replica_args=("--archive=s3://bucket",)))
    assert (own["archive"], own["archive_interval_ms"]) == ("s3://bucket", 1000)
    assert flags(replace(OLD, replica_args=("--store=etcd://etcd:2379",)))["archive"] is None


def test_a_new_replica_gets_the_users_schedule_but_not_the_folder_of_another_machine() -> None:
    reported = ["--no-scheduler", *(one.replace("3600s", "60s") for one in backups.backup_flags(OLD, Path("/m1")))]
    given = backups.without_default_backups(reported, Path("/m1"))
    joined = flags(replace(OLD, cluster_flags=tuple(given)))
    assert (joined["archive"], joined["archive_snapshot_every"], joined["scheduler"]) == ("/d/backups", "60s", False)
    assert backups.without_default_backups(reported, Path("/other")) == reported


@pytest.mark.usefixtures("state")
async def test_a_restore_keeps_the_authority_and_the_settings_with_a_new_token(old: Path, tmp_path: Path) -> None:
    new = tmp_path / "n1"
    machine = await restore_cluster(Source(str(backups_of(old))), None, NEW, new, new_authority=False)
    assert MachineSettings.load(new) == machine == replace(OLD, name="n1", cluster_token=machine.cluster_token)
    assert machine.cluster_token != OLD.cluster_token
    for name in ("ca.crt", "ca.key", "backup.key"):
        assert (new / "pki" / name).read_bytes() == (old / "pki" / name).read_bytes()
    assert (new / "replica" / "wal").is_dir()


@pytest.mark.usefixtures("state")
async def test_a_restore_can_replace_a_stolen_authority(old: Path, tmp_path: Path) -> None:
    await restore_cluster(Source(str(backups_of(old))), None, NEW, tmp_path / "n1", new_authority=True)
    assert pki_of(tmp_path / "n1").ca.read_bytes() != pki_of(old).ca.read_bytes()


@pytest.mark.quick
@pytest.mark.usefixtures("state")
async def test_a_new_authority_is_refused_in_a_folder_that_has_the_old_one(old: Path) -> None:
    """Regression: the restore said that machines need new certificates, and kept the stolen authority."""
    with pytest.raises(ConfigError, match="has a CA"):
        await restore_cluster(Source(str(backups_of(old))), None, NEW, old, new_authority=True)
    assert not (old / "replica").exists()


async def test_a_restore_that_would_lose_the_address_ranges_is_refused(old: Path, state: Life, tmp_path: Path) -> None:
    file, new = state.snapshot_file(tmp_path / "alone.qdsnap"), tmp_path / "n1"
    with pytest.raises(ConfigError, match="--cluster-keys"):
        await restore_cluster(Source(str(file)), None, NEW, new, new_authority=False)
    options = {**NEW, "service_cidr": "127.98.0.0/16"}
    with pytest.raises(ConfigError, match="leave out --service-cidr"):
        await restore_cluster(Source(str(backups_of(old))), None, options, new, new_authority=False)
    assert not new.exists()


async def test_a_restore_from_a_mistyped_path_says_that_it_does_not_exist(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="bakups does not exist"):
        await restore_cluster(Source(str(tmp_path / "bakups")), None, NEW, tmp_path / "n1", new_authority=False)


@pytest.mark.parametrize(
    ("present", "chosen"), [({"00000001", "00000002"}, "v-00000002"), ({"00000001"}, "v-00000001")]
)
def test_a_restore_skips_the_backups_of_a_volume_that_have_expired_since(
    monkeypatch: pytest.MonkeyPatch, present: set[str], chosen: str
) -> None:
    volume = PersistentVolume()
    volume.metadata.name, volume.status.phase = "v", "Bound"
    source = volume.spec.persistentVolumeSource.csi
    source.driver, source.volumeHandle, source.volumeAttributes["node"] = LOCAL_PROVISIONER, "v", "m2"
    contents = Contents()
    which = ObjectId("PersistentVolume", "", "v")
    contents.objects[which], contents.infos[which] = as_unstructured(volume, "v1"), info_of(PersistentVolume)
    contents.objects[ObjectId("ConfigMap", NAMESPACE, NAME)] = ConfigMap()
    for number in (1, 2):
        made = backup_object(VolumeBackup(volume="v", handle="v", snapshot=f"{number:08}", time_ms=number))
        which = ObjectId("VolumeBackup", "", made.metadata.name)
        contents.objects[which], contents.infos[which] = made, VOLUME_BACKUPS
    monkeypatch.setattr("controlplane.recovery.resources.contents_of", lambda *_: contents)
    planned, _ = plan_recovery(Path("snapshot"), Path("n1"), OLD, (), VolumeRecovery(), present)
    assert planned == VolumeRecovery(backups={"v": chosen})


@pytest.mark.usefixtures("state")
@pytest.mark.parametrize("has_policy", [True, False])
async def test_a_restore_applies_the_shared_flags_or_names_those_that_it_cannot(
    old: Path, tmp_path: Path, has_policy: bool
) -> None:
    policy = tmp_path / "policy.yaml"
    if has_policy:
        policy.touch()
    joined = ("--audit-policy-file", str(policy), "--audit-log-path", "-", "--heartbeat-ms", "60", "--no-scheduler")
    own = (
        "--quota-backend-bytes=-1",
        "--listen-peer=10.0.0.1:1",
        "--snapshot-entries=200",
        "--archive=s3://a:secret@b",
    )
    backups.save_keys(replace(OLD, cluster_flags=joined, replica_args=own), old)
    options = {**NEW, "replica_args": ("--heartbeat-ms=70",), "remove_replica_args": ("--snapshot-entries",)}
    missing: list[str] = []
    source = Source(str(backups_of(old)))
    machine = await restore_cluster(
        source, None, options, tmp_path / "n1", new_authority=False, on_missing=missing.append
    )
    changed = {
        name: value for name, value in flags(machine).items() if value != flags(replace(machine, replica_args=()))[name]
    }
    audit = {"audit_policy_file": policy, "audit_log_path": "-"} if has_policy else {}
    assert changed == {"quota_backend_bytes": -1, "heartbeat_ms": 70, "scheduler": False, **audit}
    said = " ".join(missing)
    assert "without --archive," in said
    assert "secret" not in said
    assert (f"without --audit-policy-file, --audit-log-path, because {policy} is missing" in said) != has_policy


@pytest.mark.usefixtures("state")
async def test_a_restore_says_that_backups_of_an_earlier_release_have_no_flags(
    old: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = backups_of(old) / backups.KEYS_FILE
    path.write_bytes(replace(backups.ClusterKeys.read(path, None), replica_flags=None).encode())
    await restore_cluster(Source(str(backups_of(old))), None, NEW, tmp_path / "n1", new_authority=False)
    assert "do not have the replicas' flags" in capsys.readouterr().err


def test_the_backups_keep_every_flag_that_a_new_replica_gets(tmp_path: Path) -> None:
    config = ReplicaConfig(
        "r1", tmp_path, (), heartbeat_ms=60, scheduler=False, accept_tokens=True, insecure_without_tls=True,
        encryption_provider_config=tmp_path, lost_encryption_keys=("a:b",), audit=AuditConfig(tmp_path, "-"),
        cloud_provider="local", cloud_config=tmp_path, pod_autoscaler=AutoscalerSettings(tolerance=0.5),
        backup=BackupConfig("a", recipients=tmp_path, is_shared=False),
    )  # fmt: skip
    assert all(map(is_shared_flag, names_of(config.join_flags())))


def test_a_restore_never_replaces_a_machine(old: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.qd.cli.server.log_what_matters", lambda: None)
    OLD.save(old)
    assert "contains the machine m1 already" in qd("server", "--data-dir", str(old), "--restore", "anywhere").output


@pytest.mark.usefixtures("state")
async def test_the_copy_of_a_node_is_unreadable_there_and_restores_with_the_key(
    old: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backups, "_CHUNK_BYTES", 500)
    node, new = tmp_path / "m2", tmp_path / "n1"
    await copy(old, node)
    held = b"".join(path.read_bytes() for path in node.rglob("*") if path.is_file())
    assert b"swordfish" not in held
    assert b"PRIVATE KEY" not in held
    with pytest.raises(ConfigError, match="--key-file"):
        await restore_cluster(Source(str(backups_of(node))), None, NEW, new, new_authority=False)
    source = Source(str(backups_of(node)), key_file=old / "pki" / "backup.key")
    await restore_cluster(source, None, NEW, new, new_authority=False)
    assert pki_of(new).ca.read_bytes() == pki_of(old).ca.read_bytes()


async def test_a_node_has_the_writes_after_the_last_snapshot(old: Path, state: Life, tmp_path: Path) -> None:
    node = tmp_path / "m2"
    for count in range(1, 5):
        state.put(b"later", b"swordfish")
        state.archive(state.index, state.index)
        if count == 3:
            state.pack(3)
        await copy(old, node)
    assert sorted(path.suffix for path in node.glob("backups/*/log/*")) == [".age", ".qdpack"]
    with pytest.raises(ConfigError, match="is encrypted"):
        Repository(open_objects(str(backups_of(node))), state.repository.cluster).read_segment(
            state.repository.segments()[0], state.index - 1
        )
    restored = materialize(str(backups_of(node)), key_file=old / "pki" / "backup.key", scratch=tmp_path / "scratch")
    assert (restored.index, restored.notes) == (state.index, ())


def test_a_log_that_is_too_large_for_the_disk_is_shortened_to_the_newest_snapshot(
    old: Path, state: Life, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(2):
        save(state)
        state.archive(state.index, state.index)
    state.put(b"later")
    state.archive(state.index, state.index)
    backups.limit_log(old)
    assert (len(state.repository.snapshots()), len(state.repository.segments())) == (3, 3)
    monkeypatch.setattr(backups, "_LOG_SHARE", 0)
    backups.limit_log(old)
    assert (len(state.repository.snapshots()), len(state.repository.segments())) == (1, 1)
    restored = materialize(str(backups_of(old)), scratch=tmp_path / "scratch")
    assert (restored.index, restored.notes) == (state.index, ())


async def test_a_node_keeps_two_copies_also_if_the_replica_has_lost_its_own(
    old: Path, state: Life, tmp_path: Path
) -> None:
    node = tmp_path / "m2"
    for _ in range(3):
        save(state)
        await copy(old, node)
    kept = sorted(node.rglob("*.qdsnap.age"))
    assert [path.name for path in kept] == [f"{name}.age" for name in sorted(state.repository.snapshots())[-2:]]
    (tmp_path / "empty").mkdir()
    await copy(tmp_path / "empty", node)
    assert sorted(node.rglob("*.qdsnap.age")) == kept


@pytest.mark.quick
@pytest.mark.usefixtures("state")
async def test_a_node_keeps_the_copies_of_another_cluster(old: Path, tmp_path: Path) -> None:
    """Regression: after a restore from an older snapshot, nodes deleted the newest snapshot of the lost cluster."""
    lost = backups_of(tmp_path / "m2") / "00000000000000aa" / "snapshots" / "1-1.qdsnap.age"
    lost.parent.mkdir(parents=True)
    lost.touch()
    await copy(old, tmp_path / "m2")
    assert lost.exists()


@pytest.mark.parametrize("name", ["../pki/ca.key", "../backups/cluster-keys.json", 7])
def test_only_the_encrypted_copy_is_served(old: Path, name: object) -> None:
    with pytest.raises(ValueError, match="no such file"):
        backups.read_outbox(old, {"file": name, "offset": 0})


def test_an_authoritys_key_that_was_moved_away_leaves_the_backups_too(old: Path) -> None:
    (old / "pki" / "ca.key").unlink()
    backups.save_keys(OLD, old)
    assert "PRIVATE KEY" not in (backups_of(old) / backups.KEYS_FILE).read_text()


@pytest.mark.usefixtures("state")
async def test_a_restore_does_not_overwrite_another_authority(old: Path, tmp_path: Path) -> None:
    new = tmp_path / "n1"
    other = Pki.create(new / "pki").folder
    before = {path: path.read_bytes() for path in other.rglob("*") if path.is_file()}
    with pytest.raises(ConfigError, match="has another CA"):
        await restore_cluster(Source(str(backups_of(old))), None, NEW, new, new_authority=False)
    assert {path: path.read_bytes() for path in before} == before
    assert not (new / "replica").exists()
