"""Reading a snapshot: its objects and keys, the differences between two snapshots, and exported manifests."""

from __future__ import annotations

import json
from pathlib import Path

from click.testing import CliRunner

from controlplane.api.stored.encryption_at_rest import Encryption
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, Pod
from controlplane.qd.cli.diff import diff
from controlplane.qd.cli.snapshot.export import export
from controlplane.qd.procedures.partial_restore.from_manifests import _read
from controlplane.recovery.resources import (
    LAST_APPLIED,
    Contents,
    ObjectId,
    contents_of,
    differences,
    is_derived,
    object_of,
    without_server_fields,
)
from tests.unit.recovery.resources_support import config, file_of, stored, team


def deployment(replicas: int, ready: int = 0) -> Deployment:
    obj = Deployment()
    obj.metadata.name, obj.metadata.namespace = "web", "team"
    obj.spec.replicas = replicas
    if ready:
        obj.status.readyReplicas = ready
    return obj


def pod(name: str, *, owned: bool) -> Pod:
    obj = Pod()
    obj.metadata.name, obj.metadata.namespace = name, "team"
    obj.spec.nodeName = "node-1"
    if owned:
        reference = obj.metadata.ownerReferences.add()
        reference.kind, reference.controller = "ReplicaSet", True
    return obj


def test_of_an_object_that_is_at_its_old_place_too_the_one_that_the_api_shows_counts() -> None:
    new, old = Node(), Node()
    new.metadata.name = old.metadata.name = "n1"
    new.metadata.uid, old.metadata.uid = "new", "old"
    copy = stored(old)
    copy.key = b"/registry/nodes/n1"
    for kvs in ([stored(new), copy], [copy, stored(new)]):
        assert [node.metadata.uid for node in contents_of(kvs).objects.values()] == ["new"]


def test_objects_are_read_back_and_the_control_planes_own_keys_are_left_out() -> None:
    found = contents_of(
        [
            stored(config("a", x="1")),
            KeyValue(key=b"plain", value=b"v"),
            KeyValue(key=b"/quarterdeck/leader", value=b"r1"),
        ]
    )
    assert list(found.objects) == [ObjectId("ConfigMap", "team", "a")]
    assert list(found.keys) == ["plain"]


def test_an_object_is_read_in_its_stored_version() -> None:
    """Regression: HorizontalPodAutoscalers were exported as autoscaling/v1, which puts most metrics into an
    annotation."""
    scaler = {"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler", "spec": {"maxReplicas": 3}}
    text = json.dumps({**scaler, "metadata": {"name": "a", "namespace": "team"}})
    found = contents_of([KeyValue(key=b"/registry/horizontalpodautoscalers/team/a", value=text.encode())])
    ((which, obj),) = found.objects.items()
    assert (which, obj.api_version) == (ObjectId("HorizontalPodAutoscaler", "team", "a"), "autoscaling/v2")


def test_namespaces_come_first() -> None:
    found = contents_of([stored(pod("p", owned=False)), stored(config("a")), stored(team())])
    assert [which.kind for which in found.ordered()] == ["Namespace", "ConfigMap", "Pod"]


def test_differences_name_the_fields() -> None:
    first = contents_of([stored(config("a", x="1", gone="2")), stored(deployment(3, ready=3)), stored(team())])
    second = contents_of(
        [stored(config("a", uid="u2", x="9", new="3"), 8), stored(deployment(5, ready=1)), stored(config("b"))]
    )
    found = {str(difference.id): difference for difference in differences(first, second)}
    assert {name: difference.change for name, difference in found.items()} == {
        "configmap/a in namespace team": "changed",
        "configmap/b in namespace team": "added",
        "deployment/web in namespace team": "changed",
        "namespace/team": "removed",
    }
    assert found["configmap/a in namespace team"].fields == (
        ("data.gone", "2", None),
        ("data.new", None, "3"),
        ("data.x", "1", "9"),
    )
    assert found["deployment/web in namespace team"].fields == (("spec.replicas", 3, 5),)
    whole = {str(difference.id): difference for difference in differences(first, second, status=True)}
    assert ("status.readyReplicas", 3, 1) in whole["deployment/web in namespace team"].fields
    assert ("metadata.uid", "u1", "u2") in whole["configmap/a in namespace team"].fields


def test_events_and_what_apply_remembers_are_no_difference() -> None:
    event = Event()
    event.metadata.name, event.metadata.namespace = "e", "team"
    applied = config("a", x="1")
    applied.metadata.annotations[LAST_APPLIED] = "{}"
    first, second = contents_of([stored(config("a", x="1"))]), contents_of([stored(applied), stored(event)])
    assert list(differences(first, second)) == []
    assert [difference.change for difference in differences(first, second, events=True)] == ["added"]


def test_keys_that_are_no_objects_are_compared_as_bytes() -> None:
    first = contents_of([KeyValue(key=b"a", value=b"1"), KeyValue(key=b"b", value=b"1")])
    second = contents_of([KeyValue(key=b"a", value=b"2")])
    assert [(d.id.name, d.change) for d in differences(first, second)] == [("a", "changed"), ("b", "removed")]


def test_what_the_server_sets_is_no_part_of_a_manifest() -> None:
    obj = deployment(3, ready=2)
    obj.metadata.uid, obj.metadata.generation, obj.metadata.resourceVersion = "u", 4, "17"
    said = without_server_fields(obj)
    assert said == deployment(3)
    assert obj.metadata.uid == "u"
    assert without_server_fields(pod("p", owned=False)).spec.nodeName == ""


def test_what_controllers_and_agents_make_again_is_derived() -> None:
    assert [is_derived(obj) for obj in (pod("p", owned=True), Node(), Event(), pod("p", owned=False), team())] == [
        True, True, True, False, False,
    ]  # fmt: skip


def test_local_api_services_and_the_settings_of_extension_servers_are_derived() -> None:
    """Regression: after an import, extension servers trusted the authorities of the exported cluster for a while."""
    api_service = {"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService"}
    managed = {"name": "v1.a.org", "labels": {"kube-aggregator.kubernetes.io/automanaged": "true"}}
    settings = {"name": "extension-apiserver-authentication", "namespace": "kube-system"}
    server = {"service": {"namespace": "a", "name": "a"}, "version": "v1", "groupPriorityMinimum": 1}
    manifests = [
        {**api_service, "metadata": managed},
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": settings},
        {**api_service, "metadata": managed, "spec": {**server, "versionPriority": 1}},
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {**settings, "namespace": "team"}},
    ]
    assert [is_derived(object_of(one)[1]) for one in manifests] == [True, True, False, False]


def test_an_export_is_read_back_as_it_was(tmp_path: Path) -> None:
    saved = file_of(tmp_path / "a.qdsnap", stored(team()), stored(config("a", x="1")), stored(deployment(2)))
    done = CliRunner().invoke(export, [str(saved), str(tmp_path / "out")])
    assert done.exit_code == 0, done.output
    assert sorted(str(file.relative_to(tmp_path / "out")) for file in (tmp_path / "out").rglob("*.yaml")) == [
        "_cluster/namespaces.yaml", "team/configmaps.yaml", "team/deployments.yaml",
    ]  # fmt: skip
    back = _read(tmp_path / "out")
    assert list(differences(contents_of(saved), Contents(back.objects))) == []
    again = CliRunner().invoke(export, [str(saved), str(tmp_path / "out")])
    assert again.exit_code == 2
    assert "is not empty" in again.output


def test_diff_of_two_files_says_by_its_exit_code_whether_they_differ(tmp_path: Path) -> None:
    one = file_of(tmp_path / "a.qdsnap", stored(config("a", x="1")))
    two = file_of(tmp_path / "b.qdsnap", stored(config("a", x="2")))
    assert CliRunner().invoke(diff, [str(one), str(one)]).exit_code == 0
    done = CliRunner().invoke(diff, [str(one), str(two), "-o", "json"])
    assert done.exit_code == 1
    assert json.loads(done.stdout) == [
        {
            "change": "changed", "kind": "ConfigMap", "namespace": "team", "name": "a",
            "fields": [{"path": "data.x", "snapshot": "1", "live": "2"}],
        }
    ]  # fmt: skip


def test_what_could_not_be_compared_is_no_difference(tmp_path: Path) -> None:
    """Regression: `qd diff` of a damaged snapshot ended with the exit code 1, which means that there are
    differences."""
    one = file_of(tmp_path / "a.qdsnap", stored(config("a", x="1")))
    damaged = tmp_path / "damaged.qdsnap"
    damaged.write_bytes(one.read_bytes()[:-1])
    for argv in ([str(damaged), str(one)], [str(one), str(damaged)], [str(one), str(tmp_path / "none")]):
        done = CliRunner().invoke(diff, argv)
        assert done.exit_code == 2, done.output
        assert "error: " in done.output


def test_a_value_that_is_no_object_is_left_out_by_name_and_everything_else_is_there(tmp_path: Path) -> None:
    """Regression: one foreign value under /registry/ made the export and the diff of the whole snapshot fail."""
    foreign = KeyValue(key=b"/registry/pods/team/x", value=b"hello")
    found = contents_of([stored(config("a")), foreign, stored(pod("p", owned=False))])
    assert [which.name for which in found.ordered()] == ["a", "p"]
    assert list(found.unreadable) == list(found.keys) == ["/registry/pods/team/x"]
    done = CliRunner().invoke(export, [str(file_of(tmp_path / "s.qdsnap", foreign, stored(config("a")))), "-"])
    assert done.exit_code == 1, "the export is incomplete"
    assert "skipped: '/registry/pods/team/x'" in done.stderr


def test_a_name_that_leads_out_of_the_folder_is_not_exported(tmp_path: Path) -> None:
    """Regression: a key with /../ in it wrote a file outside the folder."""
    escaping = stored(config("x"))
    escaping.key = b"/registry/configmaps/../../escaped/x"
    file = file_of(tmp_path / "s.qdsnap", escaping, stored(config("a")))
    done = CliRunner().invoke(export, [str(file), str(tmp_path / "within" / "manifests")])
    assert done.exit_code == 1, "the export is incomplete"
    assert "skipped: '/registry/configmaps/../../escaped/x'" in done.stderr
    written = sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*.yaml"))
    assert written == ["within/manifests/team/configmaps.yaml"]


def test_exported_manifests_are_for_their_owner_only(tmp_path: Path) -> None:
    file = file_of(tmp_path / "s.qdsnap", stored(config("a")))
    assert CliRunner().invoke(export, [str(file), str(tmp_path / "manifests")]).exit_code == 0
    made = [path for path in (tmp_path / "manifests").rglob("*") if path.is_file()]
    assert [path.stat().st_mode & 0o077 for path in made] == [0]


def test_what_replicas_keep_encrypted_is_read_with_their_file(tmp_path: Path) -> None:
    file = tmp_path / "encryption.yaml"
    file.write_text(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n- resources: [configmaps]\n"
        "  providers: [{aesgcm: {keys: [{name: a, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]\n"
    )
    sealed = stored(config("a", x="1"))
    sealed.value = Encryption.read(file).seal(sealed.key, sealed.value)
    again = KeyValue()
    again.CopyFrom(sealed)
    (why,) = contents_of([again]).unreadable.values()
    assert "it is encrypted, and there is no --encryption-provider-config" in why
    assert contents_of([sealed], file).objects == contents_of([stored(config("a", x="1"))]).objects
