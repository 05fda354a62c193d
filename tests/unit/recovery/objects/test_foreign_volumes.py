"""A claim that names the volume of another namespace gets neither that volume nor its backup from a restore."""

from controlplane.kube.backups import VolumeBackup
from controlplane.kube.volumes import LOCAL_PROVISIONER
from controlplane.qd.procedures.partial_restore.namespaces import choose_backups
from controlplane.qd.procedures.volumes.choice import BackupChoice
from controlplane.recovery.objects.undo import UndoRecord
from controlplane.recovery.resources import contents_of
from controlplane.recovery.snapshot_file import contents

SIZE = "accessModes: [ReadWriteOnce], storageClassName: ''"


def add_claim_of_foreign_volume(app):
    name = f"foreign-{app.namespace}"
    source = f"csi: {{driver: {LOCAL_PROVISIONER}, volumeHandle: {name}}}, persistentVolumeReclaimPolicy: Retain"
    owner = "claimRef: {namespace: bank, name: data}"
    app.add("PersistentVolume", name, f"spec: {{{SIZE}, capacity: {{storage: 1Mi}}, {source}, {owner}}}")
    request = "resources: {requests: {storage: 1Mi}}"
    app.add("PersistentVolumeClaim", "data", f"spec: {{{SIZE}, {request}, volumeName: {name}}}")
    return name


def test_the_deleted_volume_is_not_created_again_for_the_claim(app):
    name = add_claim_of_foreign_volume(app)
    app.save_and_lose()
    app.delete("PersistentVolume", name)
    app.wait(lambda: app.get("PersistentVolume", name) is None)
    assert "of another namespace" in app.restore()
    assert app.get("PersistentVolume", name) is None


def test_the_backup_of_the_volume_is_not_chosen_for_the_claim(app):
    name = add_claim_of_foreign_volume(app)
    app.save()
    saved = contents_of(contents(app.file))
    choice = BackupChoice([VolumeBackup(volume=name, claim="bank/data", handle=name, snapshot="1", time_ms=1)])
    assert app.call(lambda client: choose_backups(client, saved, app.namespace, UndoRecord(), choice)) == {}
    app.delete("PersistentVolume", name)
