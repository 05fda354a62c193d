"""``qd -n NAMESPACE`` before the commands that read snapshots limits them to that namespace."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from controlplane.client import backup_objects
from controlplane.kube import backups
from controlplane.kube.volumes import LOCAL_PROVISIONER
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Service
from controlplane.qd.cli.snapshot import restore
from controlplane.qd.procedures.partial_restore import from_backups
from controlplane.qd.procedures.partial_restore.undoable import confirm_replacements
from controlplane.recovery.objects.plan import ObjectPlan
from controlplane.recovery.objects.undo import UndoRecord, save_record
from tests.unit.qd.cli.rig import Rig, save

NAMESPACES = ("default", "shop")
BOUND_CLAIM = f"""
apiVersion: v1
kind: PersistentVolume
metadata: {{name: v}}
spec:
  accessModes: [ReadWriteOnce]
  capacity: {{storage: 1Mi}}
  claimRef: {{namespace: default, name: data}}
  csi: {{driver: {LOCAL_PROVISIONER}, volumeHandle: v}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: data, namespace: default}}
spec: {{accessModes: [ReadWriteOnce], volumeName: v, resources: {{requests: {{storage: 1Mi}}}}}}
"""


@pytest.fixture
def file(rig: Rig, tmp_path: Path) -> str:
    """A snapshot with the ConfigMap ``a`` in two namespaces. The cluster has lost both since then."""
    rig.put("{apiVersion: v1, kind: Namespace, metadata: {name: shop}}")
    for namespace in NAMESPACES:
        rig.put(f"{{apiVersion: v1, kind: ConfigMap, metadata: {{name: a, namespace: {namespace}}}}}")
    saved = save(rig, tmp_path / "before.qdsnap")
    for namespace in NAMESPACES:
        rig.delete(ConfigMap, "a", namespace)
    return saved


@pytest.fixture(autouse=True)
def full_restores(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """The files from which the whole cluster would have been restored."""
    files: list[Path] = []

    async def record(_settings: object, path: Path, *_: object, **__: object) -> None:
        files.append(path)

    monkeypatch.setattr(restore, "restore_all", record)
    return files


def restored(rig: Rig) -> list[str]:
    found = rig.do(rig.client().list(ConfigMap)).items
    return [one.metadata.namespace for one in found if one.metadata.name == "a"]


@pytest.mark.parametrize("more", [(), ("--object", "configmap/a"), ("-n", "shop")])
def test_restore_changes_only_the_namespace_before_the_command(
    rig: Rig, file: str, full_restores: list[Path], more: tuple[str, ...]
) -> None:
    """Regression: the whole cluster was rewound, and with ``--object`` the object in ``default``."""
    rig.ok("-n", "shop", "snapshot", "restore", file, "--yes", "--no-undo", *more)
    assert (restored(rig), full_restores) == (["shop"], [])


@pytest.mark.quick
def test_dry_run_accepts_the_namespace_before_the_command(rig: Rig, file: str) -> None:
    assert "in namespace shop created (dry run)" in rig.ok("-n", "shop", "snapshot", "restore", file, "--dry-run")
    assert restored(rig) == []


def test_a_full_restore_refuses_the_variable(
    rig: Rig, file: str, full_restores: list[Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QD_NAMESPACE", "shop")
    result = rig.run("snapshot", "restore", file, "--yes")
    assert (result.exit_code, full_restores) == (2, [])
    assert "cannot honour QD_NAMESPACE: it restores the whole cluster" in result.stderr


def test_variable_is_the_default_namespace_of_an_object(rig: Rig, file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QD_NAMESPACE", "shop")
    rig.ok("snapshot", "restore", file, "--object", "configmap/a", "--yes", "--no-undo")
    assert restored(rig) == ["shop"]


@pytest.mark.parametrize(
    ("before", "after"),
    [(("-n", ""), ()), ((), ("-n", "")), (("-n", "shop"), ("--name", "r1")), ((), ("-n", "shop", "--name", "r1"))],
)
def test_restore_refuses_an_empty_namespace_and_a_namespace_for_a_member(
    rig: Rig, file: str, full_restores: list[Path], before: tuple[str, ...], after: tuple[str, ...]
) -> None:
    """An unset variable in ``-n "$NAME"`` must not rewind the whole cluster."""
    assert rig.run(*before, "snapshot", "restore", file, "--yes", "--no-undo", *after).exit_code == 2
    assert (restored(rig), full_restores) == ([], [])


def test_diff_compares_only_the_namespace(rig: Rig, file: str, tmp_path: Path) -> None:
    later = save(rig, tmp_path / "later.qdsnap")
    result = rig.run("-n", "shop", "diff", file, later)
    assert (result.exit_code, result.stdout) == (1, "- configmap/a in namespace shop\n")
    assert rig.ok("-n", "kube-system", "diff", file, later) == ""
    assert rig.run("-n", "shpo", "diff", file, later).exit_code == 2


def test_export_writes_only_the_namespace(rig: Rig, file: str) -> None:
    exported = rig.ok("-n", "shop", "snapshot", "export", file, "-")
    assert "namespace: shop" in exported
    assert "namespace: default" not in exported
    assert exported.count("kind: Namespace") == 1
    assert rig.run("-n", "shpo", "snapshot", "export", file, "-").exit_code == 2


def test_import_applies_only_the_namespace(rig: Rig, file: str) -> None:
    exported = rig.ok("snapshot", "export", file, "-")
    assert rig.run("-n", "shpo", "snapshot", "import", "-", stdin=exported).exit_code == 2
    rig.ok("-n", "shop", "snapshot", "import", "-", stdin=exported)
    assert restored(rig) == ["shop"]


def test_variable_does_not_narrow_an_export(rig: Rig, file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QD_NAMESPACE", "shop")
    assert "namespace: default" in rig.ok("snapshot", "export", file, "-")


@pytest.mark.quick
def test_a_script_replaces_no_object_without_confirmation(rig: Rig, tmp_path: Path) -> None:
    service = "{apiVersion: v1, kind: Service, metadata: {name: a, namespace: default}, spec: {%s}}"
    rig.put(service % "clusterIP: None")
    file = save(rig, tmp_path / "before.qdsnap")
    rig.delete(Service, "a")
    present = rig.put(service % "ports: [{port: 80}]")
    result = rig.run("snapshot", "restore", file, "--object", "service/a", "--no-undo", stdin="n\n")
    assert "Delete the objects that are marked `replace`" in result.stderr
    assert rig.get(Service, "a") == present


@pytest.mark.quick
def test_a_script_replaces_no_files_without_confirmation(monkeypatch: pytest.MonkeyPatch) -> None:
    questions: list[str] = []
    monkeypatch.setattr("click.confirm", lambda question, **_: questions.append(question))
    confirm_replacements(ObjectPlan(), has_volumes=True)
    assert questions == ["Restart the pods of these claims with the earlier files?"]


@pytest.mark.quick
@pytest.mark.parametrize("more", [(), ("--dry-run", "--yes")])
def test_an_undo_removes_nothing_in_a_dry_run_or_without_confirmation(
    rig: Rig, file: str, more: tuple[str, ...]
) -> None:
    rig.ok("-n", "shop", "snapshot", "restore", file, "--yes")
    assert "undoing" in rig.run("backup", "undo", "-n", "shop", *more, stdin="n\n").stdout
    assert restored(rig) == ["shop"]


def add_claim(rig: Rig) -> None:
    """Create the claim ``data`` with the local volume ``v``, and enable backups."""
    for manifest in yaml.safe_load_all(BOUND_CLAIM):
        rig.do(rig.client().apply(manifest))
    rig.do(rig.client().create(ConfigMap(metadata={"name": backups.NAME, "namespace": backups.NAMESPACE})))


@pytest.mark.quick
@pytest.mark.parametrize(("more", "is_ordered"), [((), False), (("--dry-run", "--yes"), False), (("--yes",), True)])
def test_the_files_of_a_claim_are_not_replaced_in_a_dry_run_or_without_confirmation(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, more: tuple[str, ...], is_ordered: bool
) -> None:
    async def at_once(*_: object) -> None:
        """No controller carries out the order."""

    async def one_backup(*_: object) -> list[backups.VolumeBackup]:
        return [backups.VolumeBackup(volume="v", claim="default/data", handle="v", snapshot="abc", time_ms=1_000)]

    monkeypatch.setattr(backup_objects, "list_records", one_backup)
    monkeypatch.setattr(from_backups, "wait_until_detached", at_once)
    monkeypatch.setattr(from_backups, "follow_orders", at_once)
    add_claim(rig)
    result = rig.run("backup", "restore", "--claim", "data", *more, stdin="n\n")
    assert "replace the files of claim default/data" in result.stdout
    (volume,) = rig.do(backup_objects.list_local_volumes(rig.client()))
    assert (backups.order_of(volume) is not None) == is_ordered


@pytest.mark.quick
def test_a_restore_cannot_be_undone_while_it_replaces_the_files_of_a_claim(rig: Rig) -> None:
    add_claim(rig)
    rig.do(save_record(rig.client(), UndoRecord("r1", "default", has_volumes=True), ObjectPlan()))
    (volume,) = rig.do(backup_objects.list_local_volumes(rig.client()))
    rig.do(backup_objects.give_order(rig.client(), volume, backups.RestoreOrder("r1")))
    assert "default/data is still being restored" in rig.run("backup", "undo", "-n", "default", "--yes").stderr
