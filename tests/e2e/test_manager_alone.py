"""A manager without a replica does the work of the cluster, with the replicas' addresses and a certificate."""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.e2e.machines import machines_on
from tests.e2e.stock_parts import (
    WAIT_S,
    apply,
    eventually,
    holder,
    local_cluster,
    program,
    running_pods,
    service,
    workload,
)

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
            qd.ok("leader", "move", "r2" if qd.leader() == "r1" else "r1")
            eventually(lambda: (now := works()) != before and now.startswith("quarterdeck/far/"))
            kubectl("scale", "deployment/web", "--replicas=2")
            eventually(lambda: len(running_pods(kubectl)) == 2)
            pods = running_pods(kubectl)
        kubectl("scale", "deployment/web", "--replicas=3")
        eventually(lambda: running_pods(kubectl) > pods)
        eventually(lambda: works().startswith("quarterdeck/r"))


@pytest.mark.hosts
def test_a_manager_on_another_machine_runs_the_cloud_provider_except_while_it_is_cut_off_or_dead(
    tmp_path: Path,
) -> None:
    """The two managers get different ranges for load balancers, so an address shows which provider has assigned it."""
    with machines_on(tmp_path, ["m1", "far"], network=381) as machines, ExitStack() as stack:

        def cloud(name: str, balancers: str) -> list[str]:
            (tmp_path / f"{name}.yaml").write_text(f"loadBalancers: {balancers}\nregion: {name}\n")
            return ["--cloud-provider=local", f"--cloud-config={tmp_path / name}.yaml"]

        def kubectl(*words: str) -> str:
            config = ("--kubeconfig", str(tmp_path / "m1" / "kubeconfig"), "--cache-dir", str(tmp_path / "cache"))
            return machines.ask("m1", "kubectl", *config, *words).stdout

        def works() -> str:
            return kubectl("get", "lease", "-n", "kube-system", "kube-scheduler", "-o=jsonpath={.spec.holderIdentity}")

        def deploy(name: str, prefix: str) -> None:
            balanced = service(name)
            balanced["spec"]["type"] = "LoadBalancer"
            objects = {"apiVersion": "v1", "kind": "List", "items": [workload("Deployment", name), balanced]}
            (tmp_path / "objects.json").write_text(json.dumps(objects))
            assert "created" in kubectl("apply", "--validate=false", "-f", "objects.json")
            eventually(lambda: kubectl("get", "deployment", name, "-o=jsonpath={.status.readyReplicas}") == "1")
            address = "-o=jsonpath={.status.loadBalancer.ingress[0].ip}"
            eventually(lambda: kubectl("get", "service", name, address))
            assert kubectl("get", "service", name, address).startswith(prefix)

        machines.type("m1", "server", *(f"--replica-arg={flag}" for flag in cloud("near", "127.16.1.0/24")))
        machines.wait_said("m1", " --node")
        pki = tmp_path / "m1" / "pki"
        manager = (
            *machines.hosts.enter("far"), sys.executable, "-m", "controlplane.manager", "--name", "far",
            "--endpoints", f"{machines.hosts.address('m1')}:7410", *cloud("far", "127.16.2.0/24"),
            "--tls-ca", pki / "ca.crt", "--tls-cert", pki / "admin.crt", "--tls-key", pki / "admin.key",
        )  # fmt: skip
        stack.enter_context(program(tmp_path / "manager.log", *manager))
        eventually(lambda: works().startswith("quarterdeck/far/"))
        deploy("first", "127.16.2.")
        pods = kubectl("get", "pods", "-l", "app=first", "-o=name")

        machines.ask("far", "ip", "link", "set", "eth0", "down")
        deploy("second", "127.16.1.")
        machines.ask("far", "ip", "link", "set", "eth0", "up")
        eventually(lambda: works().startswith("quarterdeck/far/"))
        deploy("third", "127.16.2.")
        machines.die("far")
        deploy("fourth", "127.16.1.")
        assert works().startswith("quarterdeck/m1")
        assert kubectl("get", "pods", "-l", "app=first", "-o=name") == pods
