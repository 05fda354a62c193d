"""kubectl's address for the API survives the death of every replica."""

from __future__ import annotations

import subprocess
import threading
import time
from typing import Self

import pytest

from tests.e2e.kubectl_support import Kubectl
from tests.e2e.support import PATIENCE_S, WEB, Qd

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.needs("kubectl", "kubernetes-client")]

PORT_BASE = 17900
REPLICAS = ("r1", "r2", "r3")


class Background(Kubectl):
    def start(self, *argv: str) -> subprocess.Popen[str]:
        """Start a command that runs while the test continues."""
        pipe = subprocess.PIPE
        return subprocess.Popen(["kubectl", *argv], env=self.environment, stdout=pipe, stderr=pipe, text=True)


class Lister:
    """A user who lists objects again and again."""

    def __init__(self, kubectl: Kubectl) -> None:
        self._kubectl = kubectl
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.answers: list[subprocess.CompletedProcess[str]] = []

    def _run(self) -> None:
        while not self._stop.is_set():
            self.answers.append(self._kubectl.run("get", "nodes", "-o", "name"))

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


@pytest.mark.long
def test_each_replica_is_killed_and_started_and_the_user_sees_no_error(qd: Qd) -> None:
    up = qd.ok("local", "up", "--replicas", "3", "--nodes", "1", "--port-base", str(PORT_BASE))
    assert up.stdout.splitlines()[-1] == f"export KUBECONFIG={qd.root}/kubeconfig"
    kubectl = Background(qd)
    assert kubectl("get", "service", "kubernetes", "-o", "jsonpath={.spec.ports[0].name}") == "https"
    kubectl("cordon", "node-1")  # this blocks the rollout
    kubectl("apply", "--validate=false", "-f", str(WEB))
    rollout = kubectl.start("rollout", "status", "deployment/web")
    try:
        with Lister(kubectl) as lister:
            for name in (*REPLICAS, qd.leader()):
                qd.ok("local", "kill", name)
                time.sleep(1)
                qd.ok("local", "start", name)
                qd.wait_healthy()
            assert rollout.poll() is None
        failed = [f"{answer.returncode} {answer.stderr}" for answer in lister.answers if answer.returncode]
        assert (failed, len(lister.answers) > 10) == ([], True)
        kubectl("uncordon", "node-1")
        said, complaints = rollout.communicate(timeout=2 * PATIENCE_S)
        assert (rollout.returncode, "successfully rolled out" in said) == (0, True), complaints
    finally:
        rollout.kill()
