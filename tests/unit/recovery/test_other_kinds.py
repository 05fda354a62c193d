"""Snapshots contain Secrets, roles and custom resources, and so do exports, diffs and restores."""

from __future__ import annotations

from pathlib import Path

from click.testing import CliRunner

from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.qd.cli.snapshot.export import export
from controlplane.qd.procedures.partial_restore.from_manifests import _read
from controlplane.recovery.resources import Contents, contents_of, differences
from tests.unit.recovery.other_kinds_support import SECRET, other
from tests.unit.recovery.resources_support import config, file_of, stored, team

SHIP = other("sea.dev/ships/team/ahoy", "sea.dev/v1", "Ship", spec={"crew": 3})
LEASE = other("leases/team/lock", "coordination.k8s.io/v1", "Lease", spec={})


def test_they_are_objects_of_a_snapshot() -> None:
    found = contents_of([SHIP, SECRET, LEASE, stored(config("a")), stored(team())])
    assert [str(which) for which in found.ordered()] == [
        "namespace/team", "configmap/a in namespace team", "secret/key in namespace team",
        "lease/lock in namespace team", "ship.sea.dev/ahoy in namespace team",
    ]  # fmt: skip
    assert found.keys == {}
    resources = {which.kind: found.info(which).resource for which in found.objects}
    assert (resources["Secret"], resources["Ship.sea.dev"]) == ("secrets", "ships.v1.sea.dev")


def test_what_is_none_of_them_is_named_or_counted() -> None:
    odd = KeyValue(key=b"/registry/secrets/team/odd", value=b"hello")
    misplaced = other("secrets/team/key", "v1", "Secret")
    misplaced.key = b"/registry/secrets/team/another"
    of_others = KeyValue(key=b"/registry/sea.dev/ships/x", value=b"hello")
    found = contents_of([odd, misplaced, of_others])
    assert list(found.unreadable) == ["/registry/secrets/team/odd", "/registry/secrets/team/another"]
    assert (found.objects, len(found.keys)) == ({}, 3)


def test_an_export_of_them_is_read_back_as_it_was(tmp_path: Path) -> None:
    saved = file_of(tmp_path / "a.qdsnap", SECRET, SHIP, stored(team()))
    done = CliRunner().invoke(export, [str(saved), str(tmp_path / "out")])
    assert done.exit_code == 0, done.output
    assert "exported 3 objects\n" in done.stderr
    assert sorted(str(file.relative_to(tmp_path / "out")) for file in (tmp_path / "out").rglob("*.yaml")) == [
        "_cluster/namespaces.yaml", "team/secrets.yaml", "team/ships.sea.dev.yaml",
    ]  # fmt: skip
    assert list(differences(contents_of(saved), Contents(_read(tmp_path / "out").objects))) == []


def test_a_difference_of_secrets_does_not_tell_them() -> None:
    changed = other("secrets/team/key", "v1", "Secret", data={"a": "eQ=="}, type="Opaque")
    ((path, before, after),) = next(differences(contents_of([SECRET]), contents_of([changed]))).fields
    assert (path, before[:7], after[:7], before == after) == ("data.a", "sha256:", "sha256:", False)
