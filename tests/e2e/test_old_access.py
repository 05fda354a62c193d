"""A local cluster of release 0.9.0, or its snapshot, is served only after the owner has decided about old access."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from tests.e2e.support import PATIENCE_S, Qd, wait_until
from tests.e2e.upgrades import qd_of_release

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.needs("kubectl", "kubernetes-client")]

SHAPE = ("--replicas", "1", "--nodes", "1", "--port-base", "16200")
SLEEPER = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: sleeper}
spec:
  selector: {matchLabels: {app: sleeper}}
  template:
    metadata: {labels: {app: sleeper}}
    spec: {terminationGracePeriodSeconds: 1, containers: [{name: main, image: host, command: [sleep, "600"]}]}
"""
GRANT_BOB = "kubectl create clusterrolebinding quarterdeck:user:bob --clusterrole=cluster-admin --user=bob"
GRANT_POD = "kubectl label namespace default pod-security.kubernetes.io/enforce=privileged"


@pytest.fixture
def qd(tmp_path):
    """A stopped cluster of release 0.9.0, with a user without a role, a pod that sees the host, and a snapshot."""
    made = Qd(tmp_path)
    old = qd_of_release("0.9.0", tmp_path)
    (tmp_path / "sleeper.yaml").write_text(SLEEPER)
    try:
        old.ok("local", "up", *SHAPE, "--apply", "sleeper.yaml")
        old.ok("certs", "issue", "user", "bob", "--kubeconfig", "bob.yaml")
        assert bob_is_administrator(made)
        old.ok("snapshot", "save", "old.qdsnap")
        old.ok("local", "down")
        yield made
    finally:
        made.clean_up()


def bob_is_administrator(qd):
    command = ["kubectl", "--kubeconfig=bob.yaml", "--cache-dir=cache", "--context=r1", "auth", "can-i", "*", "*"]
    done = subprocess.run(command, cwd=qd.folder, capture_output=True, text=True, check=False)
    assert done.stdout.startswith(("yes", "no")), done.stderr
    return done.returncode == 0


def stored_files(qd):
    return {path: path.read_bytes() for path in qd.root.rglob("*") if path.is_file() and path.name != "LOCK"}


def assert_asks(qd, *words):
    done = qd.run(*words)
    assert done.returncode != 0
    for text in (GRANT_BOB, GRANT_POD, "nothing was changed"):
        assert text in done.stderr


def test_local_up_and_restores_of_old_data_need_the_option_old_access(qd):
    before = stored_files(qd)
    assert_asks(qd, "local", "up")
    assert_asks(qd, "local", "start", "r1")
    assert qd.processes() == []
    assert [path for path, data in stored_files(qd).items() if data != before.get(path)] == []
    assert GRANT_BOB in qd.ok("snapshot", "inspect", "old.qdsnap").stderr

    qd.ok("local", "up", "--old-access=keep")
    wait_until(lambda: bob_is_administrator(qd), PATIENCE_S)
    qd.ok("scale", "deployment/sleeper", "--replicas", "2")
    qd.ok("rollout", "status", "deployment/sleeper")
    qd.ok("snapshot", "save", "new.qdsnap")
    qd.ok("local", "down")
    qd.ok("local", "up")
    if (qd.root / "etcd").exists():
        return  # etcd restores only its own files

    assert_asks(qd, "snapshot", "restore", "old.qdsnap", "--yes")
    qd.ok("snapshot", "restore", "old.qdsnap", "--yes", "--old-access=end")
    wait_until(lambda: not bob_is_administrator(qd), PATIENCE_S)
    assert "security holes" not in qd.ok("snapshot", "restore", "new.qdsnap", "--yes").stderr

    qd.ok("local", "down")
    shutil.rmtree(qd.root / "replicas")
    assert_asks(qd, "snapshot", "restore", "old.qdsnap", "--yes")
    assert f"done: {GRANT_POD}" in qd.ok("snapshot", "restore", "old.qdsnap", "--yes", "--old-access=keep").stderr
    wait_until(lambda: bob_is_administrator(qd), PATIENCE_S)
