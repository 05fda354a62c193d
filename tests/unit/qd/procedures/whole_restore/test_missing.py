"""A restore of the whole state says what it has not brought back."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.client.backup_objects import VOLUME_BACKUPS, backup_object
from controlplane.kube.backups import VolumeBackup
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.kinds import info_of
from controlplane.kube.volumes import LOCAL_PROVISIONER
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from controlplane.qd.machine.restored import VolumeRecovery, plan_recovery
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.procedures.whole_restore import missing
from controlplane.recovery.resources import Contents, ObjectId
from controlplane.recovery.restore import RestoreChoices


@pytest.fixture(autouse=True)
def saved_volumes(monkeypatch):
    contents = Contents()
    for name in ("saved", "unsaved", "present", "released", "deleted", "path", "nfs"):
        volume = PersistentVolume(metadata={"name": name}, spec={"claimRef": {"namespace": "shop", "name": name}})
        volume.status.phase = "Released" if name in ("released", "deleted") else "Bound"
        volume.spec.persistentVolumeReclaimPolicy = "Retain" if name == "released" else "Delete"
        source = volume.spec.persistentVolumeSource
        if name == "path":
            source.hostPath.path = "/data"
        elif name == "nfs":
            source.nfs.path = "/data"
        else:
            source.csi.driver, source.csi.volumeHandle = LOCAL_PROVISIONER, name
            source.csi.volumeAttributes["node"] = "m2"
        which = ObjectId("PersistentVolume", "", name)
        contents.objects[which], contents.infos[which] = as_unstructured(volume, "v1"), info_of(PersistentVolume)
    backup = backup_object(VolumeBackup(volume="saved", handle="saved", snapshot="00000001", time_ms=1))
    which = ObjectId("VolumeBackup", "", backup.metadata.name)
    contents.objects[which], contents.infos[which] = backup, VOLUME_BACKUPS
    monkeypatch.setattr(missing, "contents_of", lambda *_: contents)
    monkeypatch.setattr("controlplane.recovery.resources.contents_of", lambda *_: contents)


def test_a_snapshots_restore_names_the_volumes_that_the_cluster_lacks(snapshot_file):
    choices = RestoreChoices(allow_other_cluster=True)
    lines = missing.describe_missing(snapshot_file, choices, lambda one: one.metadata.name == "present")
    _, with_backup, without_backup, flags = lines
    assert "files of shop/saved may be missing. If the nodes have lost them, run `qd backup move m2`" in with_backup
    assert "files of shop/deleted, shop/released, shop/unsaved may be missing, and had no backup" in without_backup
    assert "no flags" in flags


@pytest.mark.parametrize("machine", ["n1", "m2"], ids=["new-name", "name-of-the-lost-machine"])
def test_a_restore_on_a_new_machine_names_each_volume_whose_files_are_lost(tmp_path, machine):
    _, lines = plan_recovery(Path("snapshot"), tmp_path, MachineSettings(machine, "127.0.0.1"), (), VolumeRecovery())
    said = " ".join(line for line in lines if line.startswith("!"))
    lost = {name for name in ("saved", "unsaved", "released", "deleted", "path", "nfs") if f"shop/{name}" in said}
    assert lost == {"unsaved", "released", "path"}
