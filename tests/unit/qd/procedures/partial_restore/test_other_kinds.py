"""Secrets, roles and custom resources: restored from a snapshot, and imported."""

from __future__ import annotations

from pathlib import Path

from controlplane.kube.kinds import KindInfo
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.qd.cli.rig import Rig
from tests.unit.recovery.other_kinds_support import SECRET
from tests.unit.recovery.resources_support import file_of, stored, team

SECRETS = KindInfo(Unstructured, "Secret", "v1", "secrets", "unstructured", True)
MANIFESTS = """\
apiVersion: sea.dev/v1
kind: Ship
metadata: {name: ahoy, namespace: default}
---
apiVersion: v1
kind: Secret
metadata: {name: key}
data: {a: eA==}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: cluster-admin}
rules: [{apiGroups: ['*'], resources: ['*'], verbs: ['*']}, {nonResourceURLs: ['*'], verbs: ['*']}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: users-may-do-everything}
roleRef: {kind: ClusterRole, name: cluster-admin}
subjects: [{kind: Group, name: "quarterdeck:users"}]
"""


def test_a_namespace_gets_its_secrets_back(rig: Rig, tmp_path: Path) -> None:
    """Regression: Secrets were omitted without a message."""
    saved = str(file_of(tmp_path / "a.qdsnap", stored(team()), SECRET))
    assert rig.ok("snapshot", "restore", saved, "--namespace", "team").splitlines() == [
        "+ namespace/team created", "+ secret/key in namespace team created",
    ]  # fmt: skip
    assert b"eA==" in rig.get(SECRETS, "key", "team").fields.text
    again = rig.ok("snapshot", "restore", saved, "--namespace", "team", "--object", "secrets/key")
    assert again == "  secret/key in namespace team unchanged\n"


def test_an_import_applies_them_except_the_binding_that_allowed_users_everything(rig: Rig, tmp_path: Path) -> None:
    (tmp_path / "all.yaml").write_text(MANIFESTS)
    done = rig.run("snapshot", "import", str(tmp_path))
    role = "clusterrole.rbac.authorization.k8s.io/cluster-admin"
    assert done.stdout.splitlines() == ["secret/key created", f"{role} configured"]
    assert 'no matches for kind "Ship"' in done.stderr
    assert "users-may-do-everything: users need a role" in done.stderr


def test_the_roles_of_every_cluster_are_imported_again_without_a_change(rig: Rig, tmp_path: Path) -> None:
    everything = rig.do(rig.api._kv.range(RangeRequest(key=b"/registry/", range_end=b"/registry0"))).kvs
    saved, folder = str(file_of(tmp_path / "a.qdsnap", *everything)), str(tmp_path / "out")
    rig.ok("snapshot", "export", saved, folder)
    first, second = (rig.ok("snapshot", "import", folder).splitlines() for _ in range(2))
    assert "clusterrole.rbac.authorization.k8s.io/view configured" in first
    assert [line for line in second if not line.endswith(" unchanged")] == []
