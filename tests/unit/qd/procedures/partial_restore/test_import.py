"""``qd snapshot import``: a dry run reports what the real import would do."""

from __future__ import annotations

from pathlib import Path

from controlplane.kube.pod_moves import REBALANCE
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace
from tests.unit.qd.cli.rig import Rig

EXPORTED = """\
apiVersion: v1
kind: Namespace
metadata: {name: moved}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: kept, namespace: moved}
data: {is: old}
"""


def test_a_dry_run_passes_over_a_namespace_that_a_real_one_would_have_made(rig: Rig, tmp_path: Path) -> None:
    """Regression: the dry run failed with an error for each object in the namespace."""
    path = tmp_path / "all.yaml"
    path.write_text(EXPORTED)
    assert rig.ok("snapshot", "import", str(path), "--dry-run").splitlines() == [
        "namespace/moved created (server dry run)",
        "configmap/kept created (dry run, not checked: its namespace does not exist yet)",
    ]
    assert rig.run("get", "namespace", "moved").exit_code == 1
    assert rig.ok("snapshot", "import", str(path)).splitlines() == [
        "namespace/moved created", "configmap/kept created",
    ]  # fmt: skip
    again = rig.ok("snapshot", "import", str(path), "--dry-run").splitlines()
    assert [line.split()[1] for line in again] == ["unchanged", "unchanged"]


def test_an_import_leaves_the_settings_of_the_installation_alone(rig: Rig, tmp_path: Path) -> None:
    (tmp_path / "all.yaml").write_text(f"""\
apiVersion: v1
kind: Namespace
metadata: {{name: kube-system, annotations: {{{REBALANCE}: "true", mine: old}}}}
---
apiVersion: v1
kind: Secret
metadata: {{name: quarterdeck-backup, namespace: kube-system}}
""")
    done = rig.run("snapshot", "import", str(tmp_path))
    assert (done.exit_code, done.stdout) == (0, "namespace/kube-system configured\n")
    assert "the cluster keeps its present settings" in done.stderr
    assert {REBALANCE, "mine"} & set(rig.get(Namespace, "kube-system", "").metadata.annotations) == {"mine"}


def test_a_dry_run_in_a_namespace_that_nothing_makes_is_refused(rig: Rig, tmp_path: Path) -> None:
    path = tmp_path / "part.yaml"
    path.write_text(EXPORTED.partition("---\n")[2])
    done = rig.run("snapshot", "import", str(path), "--dry-run")
    assert done.exit_code == 1
    assert 'namespaces "moved" not found' in done.stderr


def test_a_file_that_is_not_utf_8_is_named_and_the_others_are_imported(rig: Rig, tmp_path: Path) -> None:
    """Regression: a Latin-1 file ended the command with a traceback."""
    (tmp_path / "default").mkdir()
    (tmp_path / "default" / "a.yaml").write_bytes(EXPORTED.replace("old", "déjà vu").encode("latin-1"))
    (tmp_path / "default" / "b.yaml").write_bytes(EXPORTED.replace("old", "déjà vu").encode("utf-16"))
    done = rig.run("snapshot", "import", str(tmp_path))
    assert (done.exit_code, done.stdout) == (1, "namespace/moved created\nconfigmap/kept created\n")
    assert done.stderr.startswith(f"cannot read {tmp_path}/default/a.yaml: it is not UTF-8 text")
    assert rig.get(ConfigMap, "kept", "moved").data["is"] == "déjà vu"


def test_a_pod_whose_label_keys_the_server_has_merged_is_imported_twice(rig: Rig, tmp_path: Path) -> None:
    (tmp_path / "pod.yaml").write_text("""\
apiVersion: v1
kind: Pod
metadata: {name: spread, labels: {track: a}}
spec:
  automountServiceAccountToken: false
  containers: [{name: main, image: host}]
  topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: zone
    whenUnsatisfiable: DoNotSchedule
    matchLabelKeys: [track]
    labelSelector: {matchExpressions: [{key: track, operator: In, values: [a]}]}
""")
    assert rig.ok("snapshot", "import", str(tmp_path)) == "pod/spread created\n"
    rig.ok("snapshot", "import", str(tmp_path))
