"""Helpers that ``test_machine_network`` shares with other test files."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from controlplane.base.files.directories import unmount_below
from controlplane.qd.local_cluster import containerd
from controlplane.qd.local_cluster.containerd_image import find_busybox, write_archive
from tests.conftest import not_run
from tests.e2e.machines import PATIENCE_S, Machines
from tests.e2e.subnets import Subnets
from tests.e2e.support import wait_until

#: Sends its node's name and the client's address, and then returns all data.
ECHO = """
import os, socketserver
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.sendall(f"{os.environ['NODE']} {self.client_address[0]}\\n".encode())
        while data := self.request.recv(65536):
            self.request.sendall(data)
server = socketserver.ThreadingTCPServer((os.environ["POD_IP"], 8080), Echo)
server.serve_forever()
"""
#: Connects until the given number of nodes have each returned a megabyte, and prints their greetings. Any error is
#: final. In a pod, it also asks the API who the pod is.
_VISIT = """
import json, os, socket, ssl, sys, threading, urllib.request
host, port, count, source = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), os.environ.get("POD_IP")
data, seen = os.urandom(1 << 20), {}
for _ in range(200):
    with socket.create_connection((host, port), 30, source and (source, 0)) as sock, sock.makefile("rb") as answer:
        node, client = answer.readline().decode().split()
        if node not in seen:
            threading.Thread(target=sock.sendall, args=(data,)).start()
            assert answer.read(len(data)) == data
        seen[node] = client
    if len(seen) == count:
        break
assert len(seen) == count, seen
if source:
    account = "/var/run/secrets/kubernetes.io/serviceaccount"
    request = urllib.request.Request(
        "https://kubernetes.default.svc/apis/authentication.k8s.io/v1/selfsubjectreviews",
        json.dumps({"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}).encode(),
        {"Authorization": "Bearer " + open(account + "/token").read(), "Content-Type": "application/json"},
    )
    tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=account + "/ca.crt"))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)
    seen["user"] = json.load(opener.open(request, timeout=30))["status"]["userInfo"]["username"]
print(json.dumps(seen))
"""
_FIELDS = {"NODE": "spec.nodeName", "POD_IP": "status.podIP"}


def network_pod(name: str, node: str, image: str, *command: str) -> dict[str, Any]:
    env = [{"name": key, "valueFrom": {"fieldRef": {"fieldPath": path}}} for key, path in _FIELDS.items()]
    container = {"name": name, "image": image, "imagePullPolicy": "Never", "command": command, "env": env}
    # The pod stays on its node, however long a busy machine takes to start its agent.
    tolerations = [{"key": "node.kubernetes.io/unreachable", "operator": "Exists"}]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": f"{name}-{node}", "labels": {"app": name}},
        "spec": {
            "containers": [container],
            "nodeName": node,
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "tolerations": tolerations,
        },
    }


class Cluster:
    """The machines of a test. ``m1`` creates the cluster."""

    def __init__(self, machines: Machines, hosts: Subnets) -> None:
        self.machines = machines
        self.hosts = hosts

    def found(self, *words: str) -> None:
        self.machines.type("m1", "server", *words)
        self.machines.wait_said("m1", " --node")
        self.machines.qd("m1", "apply", "-f", "examples/privileged/default.yaml")

    def join(self, name: str, *words: str) -> None:
        said = self.machines.qd("m1", "token", "create", "--node" if "--node" in words else "--replica")
        command = next(line for line in said.splitlines() if "--token" in line).split()
        self.machines.type(name, *command[command.index("join") :], *words)
        if "--node" in words:
            self.machines.wait_said(name, "runs: ")
        else:
            self.machines.wait_joined(name)
        if "--no-node" not in words:  # a pod for a node that does not exist yet would be deleted
            wait_until(lambda: name in self.machines.qd("m1", "get", "nodes"), PATIENCE_S)

    def get(self, *words: str) -> Any:
        return json.loads(self.machines.qd("m1", "get", *words, "-o", "json"))

    def apply(self, *objects: dict[str, Any]) -> None:
        path = self.machines.folder / "objects.json"
        path.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
        self.machines.qd("m1", "apply", "-f", str(path))

    def serve(self, nodes: Sequence[str], image: str, *command: str) -> dict[str, Any]:
        """Run a command on these nodes, behind the Service ``echo``. Return the Service's spec."""
        pods = [network_pod("echo", node, image, *command) for node in nodes]
        for pod in pods:
            pod["spec"]["containers"][0]["readinessProbe"] = {"tcpSocket": {"port": 8080}, "timeoutSeconds": 30}
        service = {"type": "NodePort", "selector": {"app": "echo"}, "ports": [{"port": 80, "targetPort": 8080}]}
        self.apply(*pods, {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "echo"}, "spec": service})
        return dict(self.get("service", "echo")["spec"])

    def visit(self, name: str, host: str, port: int, nodes: int) -> dict[str, str]:
        """Connect from a host until that many nodes have answered. Return the client's address as each node saw it."""
        command = (sys.executable, "-Ic", _VISIT, host, str(port), str(nodes))
        wait_until(lambda: self.machines.ask(name, *command).returncode == 0, PATIENCE_S)
        return dict(json.loads(self.hosts.run(name, *command)))

    def run_pod(self, node: str, image: str, *command: str) -> tuple[str, str]:
        """Run a pod to its end. Return its address and its output."""
        self.apply(network_pod("client", node, image, *command))
        pod = f"client-{node}"
        wait_until(lambda: self.get("pod", pod)["status"]["phase"] in ("Succeeded", "Failed"), PATIENCE_S)
        status, output = self.get("pod", pod)["status"], self.machines.qd("m1", "logs", pod)
        assert status["phase"] == "Succeeded", output
        return status["podIP"], output

    def problem(self, node: str) -> str:
        conditions = self.get("node", node)["status"]["conditions"]
        degraded = [one for one in conditions if (one["type"], one["status"]) == ("PodNetworkDegraded", "True")]
        return str(degraded[0]["message"]) if degraded else ""

    def remove_network(self, name: str) -> None:
        call = (
            "import sys, pathlib\nfrom controlplane.qd.machine import routes, settings\n"
            "folder = pathlib.Path(sys.argv[1])\n"
            "routes.remove_network(folder, settings.MachineSettings.load(folder))"
        )
        self.hosts.run(name, sys.executable, "-c", call, str(self.machines.folder / name))


class MachineContainerd:
    """A containerd without a CNI network on a test machine. With ``options``, the machine uses it."""

    def __init__(self, machines: Machines, name: str, folder: Path) -> None:
        self._machines, self._name, self._folder = machines, name, folder
        self._runtime = containerd.Containerd(folder, network=0)
        self._process: subprocess.Popen[bytes] | None = None
        self._argv = self._runtime.argv()
        (folder / "networks" / "10-pods.conflist").unlink()
        busybox = find_busybox()
        assert busybox is not None
        write_archive(folder / "image.tar", busybox)
        flags = "--runtime=cri", f"--cri-socket={self._runtime.address}", f"--cni-conf-dir={folder / 'networks'}"
        self.options = [f"--node-arg={flag}" for flag in (*flags, f"--pod-logs-dir={folder / 'logs'}")]

    def start(self) -> None:
        """Start containerd unless it runs. As after a reboot, the mounts and networks of earlier pods are gone."""
        if self._process is not None and self._process.poll() is None:
            return
        machines, runtime = self._machines, self._runtime
        unmount_below(self._folder)
        # Unlike `ip netns exec`, nsenter leaves the control groups visible.
        namespace = machines.hosts.enter(self._name)[-1]
        command = ["nsenter", f"--net=/run/netns/{namespace}", *self._argv]
        with (machines.folder / f"containerd-{self._name}.out").open("a") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | runtime.environment())
        load = "ctr", "-a", str(runtime.socket), "-n", "k8s.io", "images", "import", str(self._folder / "image.tar")
        wait_until(lambda: machines.ask(self._name, *load).returncode == 0, PATIENCE_S)

    def remove(self) -> None:
        """Stop the machine and containerd, and remove the pods."""
        try:
            self.start()
            if self._machines.is_running(self._name):
                self._machines.stop(self._name)
            self._runtime.remove_pods()
        finally:
            if self._process is not None:
                self._process.terminate()
                self._process.wait()
            unmount_below(self._folder)


@contextmanager
def running_containerd(machines: Machines, name: str) -> Iterator[MachineContainerd]:
    if why := containerd.missing():
        not_run(why)
    with tempfile.TemporaryDirectory() as short:  # the path of a socket has a limited length
        runtime = MachineContainerd(machines, name, Path(short))
        try:
            runtime.start()
            yield runtime
        finally:
            runtime.remove()
