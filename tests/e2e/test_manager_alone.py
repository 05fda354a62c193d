"""A manager without a replica does the work of the cluster, with the replicas' addresses and a certificate."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.e2e.stock_parts import WAIT_S, apply, eventually, holder, local_cluster, program, running_pods, workload

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500), pytest.mark.needs("kubectl", "kubernetes-client")]


def test_a_manager_alone_follows_the_leader_and_is_replaced_when_it_dies(tmp_path: Path) -> None:
    with local_cluster(tmp_path, nodes=1, replicas=2) as (qd, kubectl, endpoints):
        pki, log = qd.root / "pki", tmp_path / "manager.log"

        def manager(certificate: Path) -> tuple[object, ...]:
            files = (
                "--tls-ca",
                pki / "ca.crt",
                "--tls-cert",
                certificate,
                "--tls-key",
                certificate.with_suffix(".key"),
            )
            return (sys.executable, "-m", "controlplane.manager", "--name", "far", "--endpoints", endpoints, *files)

        def works() -> str:
            return holder(kubectl, "kube-scheduler")

        with program(log, *manager(next(pki.glob("nodes/*.crt")))) as refused:
            assert refused.wait(WAIT_S) == 1
        assert "needs the certificate of an administrator" in log.read_text()
        with program(log, *manager(pki / "admin.crt")):
            eventually(lambda: works().startswith("quarterdeck/far/"))
            apply(kubectl, workload("Deployment", "web", replicas=1))
            eventually(lambda: len(running_pods(kubectl)) == 1)
            before = works()
            qd.ok("leader", "move", "r2" if qd.status()["leader"] == "r1" else "r1")
            eventually(lambda: (now := works()) != before and now.startswith("quarterdeck/far/"))
            kubectl("scale", "deployment/web", "--replicas=2")
            eventually(lambda: len(running_pods(kubectl)) == 2)
            pods = running_pods(kubectl)
        kubectl("scale", "deployment/web", "--replicas=3")
        eventually(lambda: running_pods(kubectl) > pods)
        eventually(lambda: works().startswith("quarterdeck/r"))
