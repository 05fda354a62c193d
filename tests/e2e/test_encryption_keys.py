"""A real replica refuses to start without its encryption keys, and starts after each way of giving them up."""

from __future__ import annotations

import base64
import json
from pathlib import Path

import pytest

from tests.e2e.support import Qd, cluster_up


def create_secret(qd: Qd) -> None:
    (qd.folder / "secret.json").write_text('{"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "mine"}}')
    qd.ok("apply", "-f", "secret.json")


@pytest.mark.long
def test_a_replica_needs_its_keys_until_the_owner_gives_them_up(tmp_path: Path) -> None:
    def start(secret: bytes = b"", *flags: str) -> str:
        """Start the cluster again, with a key that has this secret. Return the error, if it fails."""
        qd.run("local", "down")
        providers = [{"aesgcm": {"keys": [{"name": "key", "secret": base64.b64encode(secret * 32).decode()}]}}]
        head = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration"}
        file = tmp_path / "keys.json"
        file.write_text(json.dumps({**head, "resources": [{"resources": ["secrets"], "providers": providers}]}))
        spec = json.loads((qd.root / "cluster.json").read_text())
        spec["extra_replica_args"] = [f"--encryption-provider-config={file}", *flags] if secret else []
        (qd.root / "cluster.json").write_text(json.dumps(spec))
        started = qd.run("local", "up")
        return started.stderr if started.returncode else ""

    with cluster_up(tmp_path, "--replicas", "1", "--port-base", "26700", "--nodes", "0") as qd:
        assert not start(b"a")
        create_secret(qd)
        qd.ok("snapshot", "save", "old")
        assert "aesgcm:key" in start()
        assert "aesgcm:key" in start(b"b")
        assert not start(b"b", "--lost-encryption-keys=aesgcm:key")
        assert "/registry/secrets/default/mine" in qd.run("get", "secrets").stderr
        qd.ok("delete", "secret", "mine")
        qd.ok("get", "secrets")
        if json.loads((qd.root / "cluster.json").read_text()).get("store"):
            return  # etcd's own restore cannot give keys up
        qd.ok("snapshot", "restore", "old", "--yes", "--allow-unreadable")
        assert not start(b"b")
        qd.ok("delete", "secret", "mine")
        create_secret(qd)
        qd.ok("snapshot", "save", "new")
        assert "aesgcm:key" in start(b"c")
        qd.ok("snapshot", "restore", "new", "--yes", "--allow-unreadable")
        assert not start(b"c")
