"""A cluster that the guest founds. The guest has the only replica, so no other machine can hide a lost write."""

from __future__ import annotations

import json
import re
import subprocess
import time
from dataclasses import dataclass
from typing import Any

from chaos.cluster.machines import Machines
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE
from tests.real_host.guest import Guest, eventually

GUEST, NODE = "debian", "m2"
DATA = "/var/lib/quarterdeck"
#: Only the proxy knows the registry by this name.
REGISTRY = "registry.test"
MEMORY_BYTES = 64 << 20
#: Serves the volume. The file ``run`` identifies the container's process.
_SERVE = "cat /proc/sys/kernel/random/uuid >/data/run; exec httpd -f -p 8000 -h /data"


@dataclass
class Site:
    guest: Guest
    machines: Machines

    def install(self, proxy: str) -> None:
        """Follow the manual and the doctor's advice, on a host whose firewall admits only SSH."""
        self.guest.run("ufw allow 22/tcp && ufw --force enable")
        self.open_ports()
        self.found(proxy)

    def found(self, proxy: str, options: str = "") -> None:
        """Install the service, which reaches the registry through the proxy."""
        guest = self.guest
        registries = json.dumps({"configs": {REGISTRY: {
            "auth": {"username": "me", "password": "secret"}, "tls": {"insecure_skip_verify": True},
        }}})  # fmt: skip
        guest.run(f"mkdir /etc/quarterdeck && echo '{registries}' >/etc/quarterdeck/registries.yaml && sync")
        guest.run(f"HTTPS_PROXY='{proxy}' qd server --install {options}")
        eventually(lambda: guest.ask(f"test -e {DATA}/kubeconfig").returncode == 0, "the replica serves")
        (self.machines.folder / "kubeconfig").write_text(guest.run(f"cat {DATA}/kubeconfig"))
        # The first token needs a new RSA key, which takes longer than the agents of the test machines wait.
        eventually(lambda: self.kubectl("create", "token", "default").returncode == 0, "tokens are issued")

    def open_ports(self) -> None:
        """Run the commands for ufw that ``qd doctor`` prints."""
        said = self.guest.ask("COLUMNS=400 qd doctor").stdout
        commands = re.findall(r"sudo (ufw allow [^&#\n]+)", said)
        assert commands, said
        self.guest.run(" && ".join(commands))

    def join(self, name: str, *options: str) -> None:
        words = re.findall(r"qd (join .*)", self.guest.run("qd token create --node"))[0].split()
        self.guest.run(f"date --set=@{time.time():.0f}")
        self.machines.type(name, *(word for word in words if word != "--install"), *options)

    def deploy(self, node: str, image: str) -> None:
        """Run a web server on a node. Its StatefulSet and its Service have the node's name."""
        labels = {"app": node}
        container = {
            "name": "web", "image": image, "command": ["sh", "-c", _SERVE],
            "resources": {"limits": {"memory": str(MEMORY_BYTES)}},
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        }  # fmt: skip
        pod = {
            "nodeSelector": {"kubernetes.io/hostname": node}, "terminationGracePeriodSeconds": 1,
            "containers": [container],
        }  # fmt: skip
        template = {"metadata": {"labels": labels}, "spec": pod}
        spec: dict[str, Any] = {"serviceName": node, "selector": {"matchLabels": labels}, "template": template}
        if node == GUEST:
            claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
            spec["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": claim}]
        else:  # the other machines do not mount the place of the backups
            pod["volumes"] = [{"name": "data", "emptyDir": {}}]
        manifest = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": node}, "spec": spec}
        (self.machines.folder / "app.json").write_text(json.dumps(manifest))
        self.kubectl("create", "--validate=false", "-f", "app.json").check_returncode()
        self.kubectl("create", "service", "clusterip", node, "--tcp=80:8000").check_returncode()

    def kubectl(self, *words: str) -> subprocess.CompletedProcess[str]:
        return self.machines.ask(OUTSIDE, "kubectl", "--kubeconfig=kubeconfig", "--request-timeout=60s", *words)

    def in_pod(self, node: str, script: str) -> str:
        """Return the output of a script in the pod of a node. Repeat the script until it succeeds."""
        return eventually(lambda: self._output(node, f"({script}) && echo"), f"{node}-0: {script}").strip()

    def _output(self, node: str, script: str) -> str:
        done = self.kubectl("exec", f"{node}-0", "--", "timeout", "60", "sh", "-c", script)
        return done.stdout if done.returncode == 0 else ""

    def wait_healthy(self) -> str:
        """Wait until the pods reach each other's Services. Return the id of the process in the guest's pod."""
        eventually(lambda: self.guest.ask("systemctl is-active quarterdeck").returncode == 0, "the service runs")
        self.in_pod(GUEST, f"wget -qO- http://{NODE}/run")
        assert self.in_pod(GUEST, "cat /sys/fs/cgroup/memory.max") == str(MEMORY_BYTES)
        return self.in_pod(NODE, f"wget -qO- http://{GUEST}/run")

    def replace_agent(self, script: str) -> None:
        """Run a script on the guest, and wait until a new agent has started."""
        record = f"cat {DATA}/run/agent.json"
        before = self.guest.run(record)
        self.guest.run(script)
        eventually(lambda: self.guest.run(f"{record} 2>/dev/null || true") not in ("", before), "a new agent starts")
