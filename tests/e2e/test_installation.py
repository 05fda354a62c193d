"""Restores of a real cluster keep its installation, and every key that the cluster writes for itself has a class."""

from __future__ import annotations

import asyncio
import base64
import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.store.key_classes import fact_of
from tests.e2e.support import Qd, cluster_up, wait_until

pytestmark = [pytest.mark.timeout(400)]

ONE_REPLICA = ("--replicas", "1", "--port-base", "26700")
RESTIC = pytest.mark.needs("restic", "restic")


@pytest.fixture
def qd(tmp_path: Path) -> Iterator[Qd]:
    with cluster_up(tmp_path, *ONE_REPLICA, "--nodes", "1") as found:
        yield found


def backups(qd: Qd) -> dict:
    plan = qd.ok("get", "configmap", "quarterdeck-backup", "-n", "kube-system", "-o", "json").stdout
    return json.loads(json.loads(plan)["data"]["plan"])


def create(qd: Qd, kind: str, name: str) -> None:
    (qd.folder / "object.json").write_text(json.dumps({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}}))
    qd.ok("apply", "-f", "object.json")


def save_then_change_settings(qd: Qd) -> dict:
    """Save the snapshot ``old``. Then change the backups' settings and create an object. Return the new settings."""
    qd.ok("backup", "enable", str(qd.folder / "a"), "--keep", "last=1", "--every", "2h")
    qd.ok("snapshot", "save", "old")
    qd.ok("backup", "enable", str(qd.folder / "b"), "--keep", "last=20", "--every", "3h")
    create(qd, "ConfigMap", "later")
    return backups(qd)


@RESTIC
def test_every_key_of_a_cluster_without_users_objects_has_a_class(qd: Qd) -> None:
    async def keys() -> list[bytes]:
        async with qd.members().client() as client:
            return [kv.key for kv in (await client.get_prefix(b"/")).kvs]

    qd.ok("backup", "enable", str(qd.folder / "backups"))
    qd.ok("backup", "now")
    found = asyncio.run(keys())
    assert len(found) > 50
    # Every namespace gets a copy of the CA.
    assert [key for key in found if fact_of(key) is None and not key.endswith(b"/kube-root-ca.crt")] == []


@RESTIC
@pytest.mark.long
def test_restore_prints_differing_settings_and_takes_them_only_with_the_option(qd: Qd) -> None:
    present = save_then_change_settings(qd)
    kept = f"keeps the present backup location: {qd.folder / 'b'} (snapshot: {qd.folder / 'a'})"
    assert kept in qd.ok("snapshot", "restore", "old", "--dry-run").stderr
    assert "later" in qd.ok("get", "configmaps").stdout

    undo = re.findall(r"qd (.*snapshot restore .*)", qd.ok("snapshot", "restore", "old", "--yes").stderr)[-1]
    assert "later" not in qd.ok("get", "configmaps").stdout
    assert backups(qd) == present
    wait_until(lambda: kept in (text := qd.ok("timeline").stdout) and "enabled backups" in text, 60)

    qd.ok(*shlex.split(undo), "--yes")
    assert "later" in qd.ok("get", "configmaps").stdout

    qd.ok("snapshot", "restore", "old", "--yes", "--with-settings")
    assert (backups(qd)["everyS"], backups(qd)["keepLast"]) == (7200, 20)


@RESTIC
@pytest.mark.long
def test_a_stopped_local_cluster_keeps_its_settings_and_continues_its_backups(qd: Qd) -> None:
    present = save_then_change_settings(qd)
    qd.ok("local", "down")
    assert "keeps the present backup retention" in qd.ok("snapshot", "restore", "old", "--yes").stderr
    assert "later" not in qd.ok("get", "configmaps").stdout
    assert [backups(qd)[name] for name in ("place", "keepLast")] == [present["place"], 20]
    qd.ok("backup", "now")


@pytest.mark.long
def test_a_snapshot_that_the_keys_do_not_open_is_refused_before_any_change(tmp_path: Path) -> None:
    def use_key(secret: bytes) -> None:
        provider = {"aesgcm": {"keys": [{"name": "key", "secret": base64.b64encode(secret * 32).decode()}]}}
        rules = [{"resources": ["secrets"], "providers": [provider]}]
        head = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration"}
        (tmp_path / "keys.json").write_text(json.dumps(head | {"resources": rules}))

    use_key(b"a")
    with cluster_up(tmp_path, *ONE_REPLICA, "--nodes", "0") as qd:
        qd.ok("local", "down")
        spec = json.loads((qd.root / "cluster.json").read_text())
        spec["extra_replica_args"] = [f"--encryption-provider-config={tmp_path / 'keys.json'}"]
        (qd.root / "cluster.json").write_text(json.dumps(spec))
        qd.ok("local", "up")
        create(qd, "Secret", "mine")
        qd.ok("snapshot", "save", "old")
        qd.ok("delete", "secret", "mine")
        qd.ok("local", "down")
        use_key(b"b")
        assert "--allow-unreadable" in qd.run("snapshot", "restore", "old", "--yes").stderr
        spec["extra_replica_args"].append("--lost-encryption-keys=aesgcm:key")
        (qd.root / "cluster.json").write_text(json.dumps(spec))
        qd.ok("local", "up")
        create(qd, "ConfigMap", "later")
        for option in ("--dry-run", "--yes"):
            refused = qd.run("snapshot", "restore", "old", option)
            assert refused.returncode != 0
            assert "/registry/secrets/default/mine could not be read" in refused.stderr
        assert "later" in qd.ok("get", "configmaps").stdout
        qd.ok("snapshot", "restore", "old", "--yes", "--allow-unreadable")
        assert "later" not in qd.ok("get", "configmaps").stdout
