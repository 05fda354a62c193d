"""One command undoes a restore."""

import base64
import random
import re
import shlex

import pytest

from controlplane.base.errors import Code
from controlplane.client import ApiError, GrpcClient
from controlplane.recovery.encryption import generate_key_file, is_encrypted
from controlplane.recovery.objects import undo
from tests.unit.recovery.objects.support import CONTAINERS, owner_uids


def printed_undo(output):
    return shlex.split(re.search("to undo this: qd (.*)", output)[1])


def values(app):
    return {one["metadata"]["name"]: one["data"]["a"] for one in app.all("Secret")}


@pytest.fixture
def changed(app):
    for name in ("changed", "lost"):
        app.add("Secret", name, "data: {a: old0}")
    app.save()
    app.patch("Secret", "changed", "data: {a: new0}")
    app.delete("Secret", "lost")
    return app


def test_an_undo_resets_and_removes_objects_and_a_second_one_takes_it_back(changed):
    assert "no restore or fail-over" in changed.undo(code=1)
    said = changed.restore()
    changed.add("Secret", "later", "data: {a: late}")
    restored = values(changed)
    said += changed.undo("--dry-run")
    assert values(changed) == restored
    said += changed.qd(*printed_undo(said), "--yes")
    assert values(changed) == {"changed": "new0", "later": "late"}
    said += changed.undo()
    assert values(changed) == restored
    assert not re.search("old0|new0", said)


def test_one_undo_covers_all_runs_of_a_restore(changed, monkeypatch):
    monkeypatch.setattr("controlplane.recovery.objects.writer._LAG_S", 0.5)
    spec = "spec: {hard: {secrets: '1'}}"
    changed.add("ResourceQuota", "quota", spec)
    changed.wait(lambda: changed.status("ResourceQuota", "quota"))
    assert "exceeded quota" in changed.restore(code=1)
    monkeypatch.undo()
    changed.delete("ResourceQuota", "quota")
    changed.restore()
    changed.undo()
    assert values(changed) == {"changed": "new0"}


@pytest.mark.parametrize(("days", "code"), [(13, 0), (15, 1)])
def test_a_record_stays_for_two_weeks(changed, monkeypatch, days, code):
    words = printed_undo(changed.restore("--object", "secret/changed"))
    listed = undo._list

    async def aged(client, selector):
        found = await listed(client, selector)
        for meta in found:
            meta.creationTimestamp.seconds -= days * 86_400
        return found

    monkeypatch.setattr(undo, "_list", aged)
    changed.restore()
    changed.qd(*words, "--yes", code=code)


def test_a_record_may_be_larger_than_one_secret(changed):
    for number, name in enumerate(("changed", "lost")):
        changed.restore("--object", f"secret/{name}")
        text = base64.b64encode(random.Random(number).randbytes(600_000)).decode()
        changed.patch("Secret", name, f"data: {{a: {text}}}")
    before = values(changed)
    changed.restore()
    changed.undo()
    assert values(changed) == before


def test_nothing_is_changed_if_the_record_cannot_be_saved(changed, monkeypatch):
    monkeypatch.setattr(undo, "_BYTES_MAX", 1)
    assert "--no-undo" in changed.restore(code=1)
    assert values(changed) == {"changed": "new0"}
    assert "to undo" not in changed.restore("--no-undo")


def test_the_volume_of_a_removed_claim_is_retained_and_comes_back(app):
    app.define_db()
    app.add_bound_claim("Delete", owner=app.add("Db", "db"))
    app.save_and_lose()
    app.restore()
    app.undo()
    assert app.all("PersistentVolumeClaim") == app.all("Db") == []
    assert app.get("PersistentVolume", app.namespace)["spec"]["persistentVolumeReclaimPolicy"] == "Retain"
    app.undo()
    claim = app.get("PersistentVolumeClaim", "data")
    assert claim["spec"]["volumeName"] == app.namespace
    assert owner_uids(claim) == [app.get("Db", "db")["metadata"]["uid"]]


def workload(spec, pod=""):
    template = f"{{metadata: {{labels: {{a: b}}}}, spec: {{{CONTAINERS}, {pod}}}}}"
    return f"spec: {{selector: {{matchLabels: {{a: b}}}}, template: {template}, {spec}}}"


def test_a_restore_that_scales_down_retains_the_volume_and_the_undo_binds_it_again(app):
    both = "storageClassName: shop, accessModes: [ReadWriteOnce]"
    volume = "capacity: {storage: 1Mi}, hostPath: {path: /data}, persistentVolumeReclaimPolicy: Delete"
    claim = f"{{metadata: {{name: data}}, spec: {{{both}, resources: {{requests: {{storage: 1Mi}}}}}}}}"
    policy = "persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}"
    app.add("StatefulSet", "db", workload(f"replicas: 0, {policy}, volumeClaimTemplates: [{claim}]"))
    app.save()
    app.add("PersistentVolume", "files", f"spec: {{{both}, {volume}}}")
    app.patch("StatefulSet", "db", "spec: {replicas: 1}")
    for scale_down in (app.restore, app.undo):
        app.wait(lambda: app.status("StatefulSet", "db").get("readyReplicas"))
        scale_down()
        app.wait(lambda: not app.all("PersistentVolumeClaim"))
        assert app.get("PersistentVolume", "files")["spec"]["persistentVolumeReclaimPolicy"] == "Retain"
        app.undo()
        assert app.get("PersistentVolumeClaim", "data-db-0")["spec"]["volumeName"] == "files"


@pytest.mark.parametrize("stays", [True, False])
def test_an_undo_removes_a_claim_only_together_with_its_pods(app, stays):
    app.add_bound_claim()
    spec = workload("replicas: 1", "volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]")
    app.add("Deployment", "web", spec)
    app.save()
    app.delete("Deployment", "web")
    app.delete("PersistentVolumeClaim", "data")
    if stays:
        app.add("Deployment", "web", spec)
    app.restore()
    app.wait(lambda: app.status("Deployment", "web").get("readyReplicas"))
    if stays:
        assert "scale its workload to zero" in app.undo(code=2)
        assert "deletionTimestamp" not in app.get("PersistentVolumeClaim", "data")["metadata"]
        app.delete("Deployment", "web")
        app.wait(lambda: not app.all("Pod"))
    app.undo()
    assert app.all("PersistentVolumeClaim") == []


def test_classes_and_cluster_roles_stay(app):
    shared = {"PriorityClass": "value: 1", "ClusterRole": ""}
    for kind, fields in shared.items():
        app.add(kind, "shared", fields)
    app.save()
    for kind in shared:
        app.delete(kind, "shared")
        app.restore("--object", f"{kind.lower()}/shared")
        assert "other namespaces may use it" in app.undo()
        assert app.get(kind, "shared")


def test_a_user_with_rights_only_in_the_namespace_restores_without_an_undo(app, monkeypatch):
    app.add("ClusterRole", "shared")
    app.add("RoleBinding", "team", "roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: shared}")
    app.save()
    app.delete("RoleBinding", "team")

    def confined(method):
        async def call(client, kind, *names, **options):
            if app.namespace not in (*names, options.get("namespace")):
                raise ApiError(Code.PERMISSION_DENIED, "forbidden")
            return await method(client, kind, *names, **options)

        return call

    with monkeypatch.context() as patched:
        for verb in ("get", "list"):
            patched.setattr(GrpcClient, verb, confined(getattr(GrpcClient, verb)))
        assert "add --no-undo" in app.restore(code=1)
        assert "leave out clusterrole/shared" in app.restore("--no-undo")
    assert app.get("RoleBinding", "team")


def test_an_orphan_survives_the_removal_of_its_restored_owner(app):
    app.add("Secret", "login", owner=app.add("ConfigMap", "owner"))
    app.save()
    app.patch("Secret", "login", "metadata: {ownerReferences: null}")
    app.delete("ConfigMap", "owner")
    app.restore()
    assert owner_uids(app.get("Secret", "login"))
    app.undo()
    assert owner_uids(app.get("Secret", "login")) == []


def test_a_restore_of_the_whole_store_prints_the_command_that_undoes_it(changed, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr("controlplane.qd.procedures.whole_restore.way_back.default_folder", lambda: tmp_path)
    monkeypatch.chdir(tmp_path)
    generate_key_file(tmp_path / "key")
    said = changed.qd("snapshot", "restore", str(changed.file), "--key-file", "key", "--yes")
    assert [is_encrypted(path.read_bytes()) for path in tmp_path.glob("quarterdeck/undo/*")] == [True]
    assert values(changed) == {"changed": "old0", "lost": "old0"}
    assert printed_undo(said)[:2] == ["--endpoints", changed.cluster.endpoint]
    changed.qd(*printed_undo(said), "--yes")
    assert values(changed) == {"changed": "new0"}
