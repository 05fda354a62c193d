"""Helpers for tests of clusters with Kubernetes' kubelets."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from chaos.cluster.kubelet_machine import KubeletMachine, missing
from controlplane.qd.local_cluster.containerd_image import IMAGE
from tests.conftest import not_run
from tests.e2e.machines import PATIENCE_S, Machines
from tests.e2e.support import QD, wait_until

ON_KUBELET = {"nodeSelector": {"kubernetes.io/hostname": "k1"}, "terminationGracePeriodSeconds": 5}
WEB = "mkdir /www; hostname > /www/index.html; echo serving; trap exit TERM; httpd -f -p 8080 -h /www & wait"
WAIT = f"--timeout={PATIENCE_S}s"


@dataclass
class MixedCluster:
    """A cluster whose machine k1 has a kubelet. kubectl runs on k1."""

    k1: KubeletMachine
    kubeconfig: Path

    def run(self, words: str) -> subprocess.CompletedProcess[str]:
        return self.k1.run(f"kubectl --kubeconfig {self.kubeconfig} --cache-dir /run/kubectl {words}")

    def kubectl(self, words: str) -> str:
        done = self.run(words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def get(self, words: str) -> Any:
        return json.loads(self.kubectl(f"get {words} -o json"))

    def apply(self, *objects: dict[str, Any]) -> None:
        file = self.k1.folder / "objects.json"
        file.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
        self.kubectl(f"apply --validate=false -f {file}")

    def allow_host_pods(self) -> None:
        self.kubectl("label namespace default pod-security.kubernetes.io/enforce=privileged")

    def start(self, name: str, spec: dict[str, Any]) -> None:
        self.apply(named("v1", "Pod", name, spec=spec))
        self.kubectl(f"wait pod/{name} --for=condition=Ready {WAIT}")

    def wait_ready(self, node: str) -> None:
        self.kubectl(f"wait node/{node} --for=create {WAIT}")
        self.kubectl(f"wait node/{node} --for=condition=Ready {WAIT}")


def named(api_version: str, kind: str, name: str, **fields: Any) -> dict[str, Any]:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "labels": {"app": name}}, **fields}


def running(script: str, **more: Any) -> dict[str, Any]:
    """The spec of a pod on the kubelet's node."""
    return {**ON_KUBELET, "containers": [{"name": "main", "image": IMAGE, "command": ["sh", "-c", script], **more}]}


def serving_on_agent(text: str) -> dict[str, Any]:
    """The spec of a pod on the agent's node that serves ``text`` on port 8080."""
    serve = f'echo {text} > index.html; exec busybox httpd -f -p "$IP:8080"'
    own_ip = [{"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}]
    return {"containers": [{"name": "main", "image": "host", "command": ["sh", "-c", serve], "env": own_ip}]}


def workload(kind: str, name: str, pod: dict[str, Any], **more: Any) -> dict[str, Any]:
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    return named("apps/v1", kind, name, spec={"selector": {"matchLabels": {"app": name}}, "template": template, **more})


#: Keeps a test out of the slice of a machine without Kubernetes' programs.
NEEDS_KUBELET = pytest.mark.needs("kubelet", "kubernetes-node of conda-forge")


def need_kubelets(folder: Path, *more: str) -> None:
    """Skip the test if no kubelet can run in this folder, or if one of the further programs is missing."""
    if why := missing(folder, "kubectl", *more):
        not_run(f"{why} (conda-forge: kubernetes-node, kubernetes-server, coredns)")


@contextmanager
def booted(machines: Machines, name: str, *, bridge: bool = True) -> Iterator[KubeletMachine]:
    """Give a machine its own files and containerd for the duration of the block."""
    machine = KubeletMachine(machines.folder / name, machines.hosts, name)
    try:
        machine.boot(bridge=bridge)
        yield machine
    finally:
        machine.halt()


def in_background(machine: KubeletMachine, command: str) -> None:
    """Run a command of `qd token create` as it was printed, and wait until the machine has joined. The machine has no
    systemd, so this function starts the command of an installed unit."""
    path = f"PATH={QD.parent}:$PATH"
    if "--install" in command.split():
        machine.ok(f"{path}; {command}")
        if "--kubelet" in command.split():  # the next printed command checks this
            assert machine.ok("cat /proc/sys/net/ipv4/ip_forward") == "1\n"
        command = machine.ok("sed -n 's/^ExecStart=//p' /etc/systemd/system/quarterdeck.service").strip()
    machine.ok(f"{path}; {command} >> $MACHINE/qd.log 2>&1 & echo $! > /run/qd.pid")
    wait_until(lambda: machine.run("grep -q ' runs: ' $MACHINE/qd.log").returncode == 0, PATIENCE_S)
