"""Pods, Services, DNS and the API work between machines in two subnets, also while the machines are upgraded."""

# ruff: noqa: T201 - `pytest -s` shows the results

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

import pytest

from controlplane.base.directories import unmount_below
from controlplane.local import containerd
from controlplane.local.containerd_image import IMAGE, find_busybox, write_archive
from controlplane.network.plan import TUNNEL_PORT
from tests.conftest import not_run
from tests.e2e.machines import PATIENCE_S, Machines, release
from tests.e2e.subnets import Subnets, subnets
from tests.e2e.support import REPOSITORY, wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(1200)]

#: Sends its node's name and the client's address, and then returns all data.
_ECHO = """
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
#: Opens new connections to each ``host:port``, and keeps a long connection to each pod of the first Service. It prints
#: the counts after each round.
_LOAD = """
import collections, json, socket, sys, time
targets = [(word.partition(":")[0], int(word.partition(":")[2])) for word in sys.argv[1:]]
counts, long = collections.Counter(), {}
while len(long) < 3:
    sock = socket.create_connection(targets[0], 60)
    long[sock.recv(99).split()[0]] = sock
while True:
    for sock in long.values():
        sock.sendall(b"?")
        assert sock.recv(1) == b"?"
        counts["echoes on long connections"] += 1
    for host, port in targets:
        try:
            socket.create_connection((host, port), 60).close()
            counts[f"connected to {host}"] += 1
        except OSError as error:
            counts[f"failed: {host}: {error}"] += 1
    print(json.dumps(counts), flush=True)
    time.sleep(0.2)
"""
#: Sends its node's name, and then a megabyte.
_GREET = "echo $NODE; head -c 1048576 /dev/zero"
#: Prints the nodes that have sent the whole megabyte, and whether the port of the API is open.
_FETCH = """
for try in $(seq 30); do
  nc echo 80 -e dd of=/tmp/got 2> /dev/null
  if [ $(wc -c < /tmp/got) -gt 1048576 ]; then head -n 1 /tmp/got; else echo failed; fi
done | sort -u
nc $KUBERNETES_SERVICE_HOST $KUBERNETES_SERVICE_PORT -e true && echo API
"""
_FIELDS = {"NODE": "spec.nodeName", "POD_IP": "status.podIP"}


def _pod(name: str, node: str, image: str, *command: str) -> dict[str, Any]:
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

    def join(self, name: str, *words: str) -> None:
        said = self.machines.qd("m1", "token", "create", *(["--node"] if "--node" in words else []))
        command = next(line for line in said.splitlines() if "--token" in line).split()
        self.machines.type(name, *command[command.index("join") :], *words)
        self.machines.wait_said(name, "runs: " if "--node" in words else "the replica votes")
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
        pods = [_pod("echo", node, image, *command) for node in nodes]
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
        self.apply(_pod("client", node, image, *command))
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
            "import sys, pathlib\nfrom controlplane.machine import routes, settings\n"
            "folder = pathlib.Path(sys.argv[1])\n"
            "routes.remove_network(folder, settings.MachineSettings.load(folder))"
        )
        self.hosts.run(name, sys.executable, "-c", call, str(self.machines.folder / name))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with subnets(("m1", "m2", "guest"), ("m3", "m4"), network=330) as hosts:
        machines = Machines(tmp_path, hosts)
        try:
            yield Cluster(machines, hosts)
        finally:
            for name in hosts.names:
                machines.die(name)


def test_pods_services_dns_and_the_api_work_across_two_routers(cluster: Cluster) -> None:
    machines, hosts = cluster.machines, cluster.hosts
    untouched = hosts.settings("m3")
    cluster.found()
    cluster.join("m2", "--node")

    hosts.block_udp(TUNNEL_PORT)
    cluster.join("m3", "--node")
    print(machines.wait_said("m3", f"Allow UDP port {TUNNEL_PORT}"))
    wait_until(lambda: "the pods of m3 are unreachable" in cluster.problem("m1"), PATIENCE_S)
    hosts.block_udp(None)
    wait_until(lambda: not any(map(cluster.problem, ("m1", "m2", "m3"))), PATIENCE_S)

    cluster.join("m4", "--no-node")
    service = cluster.serve(("m1", "m2", "m3"), "host", sys.executable, "-Ic", _ECHO)
    print(hosts.run("m1", "ip", "route"))
    for node in ("m1", "m2", "m3"):
        print(f"host {node} -> Service: {cluster.visit(node, service['clusterIP'], 80, 3)}")
    for node in ("m1", "m3"):
        address, output = cluster.run_pod(node, "host", sys.executable, "-Ic", _VISIT, "echo", "80", "3")
        print(f"pod {address} on {node} -> Service by name, and the API: {output}")
        assert json.loads(output) == {
            "user": "system:serviceaccount:default:default", **dict.fromkeys(("m1", "m2", "m3"), address)
        }  # fmt: skip
    for client, node in (("guest", "m1"), ("guest", "m3"), ("m1", "m3"), ("m4", "m2")):
        seen = cluster.visit(client, hosts.address(node), service["ports"][0]["nodePort"], 3)
        print(f"host {client} -> node port of {node}: {seen}")
    for pod in cluster.get("pods", "-l", "app=echo")["items"]:
        print(f"replica without a node -> pod: {cluster.visit('m4', pod['status']['podIP'], 8080, 1)}")

    assert machines.stop("m3") == 0
    cluster.remove_network("m3")
    assert hosts.settings("m3") == untouched
    machines.qd("m1", "delete", "node", "m3")
    wait_until(lambda: hosts.address("m3") not in hosts.settings("m1"), PATIENCE_S)


def test_upgrading_the_machines_interrupts_no_connection_to_a_service(cluster: Cluster) -> None:
    machines, names = cluster.machines, ("m1", "m2", "m3")
    earlier = release(machines.folder / "earlier")
    for name in names:
        machines.install(name, earlier)
    cluster.found()
    cluster.join("m2")
    cluster.join("m3")
    service = cluster.serve(("m1", "m2", "m3"), "host", sys.executable, "-Ic", _ECHO)
    for name in names:
        cluster.visit(name, service["clusterIP"], 80, 3)

    targets = f"{service['clusterIP']}:80", "echo:80", "kubernetes:443"
    load = _pod("load", "m3", "host", sys.executable, "-Ic", _LOAD, *targets)
    # On a busy machine, an agent may need longer to start than the 5 s that a resolver waits by default.
    load["spec"]["dnsConfig"] = {"options": [{"name": "timeout", "value": "30"}]}
    cluster.apply(load)

    def last_round() -> str:
        return machines.ask("m1", *machines.command("m1"), "logs", "load-m3", "--tail", "1").stdout

    wait_until(lambda: "connected" in last_round(), PATIENCE_S)
    for name in ("m3", "m2", "m1"):
        machines.install(name, REPOSITORY)
        print(machines.qd(name, "upgrade"))
    upgraded = last_round()
    wait_until(lambda: last_round() != upgraded, PATIENCE_S)  # the long connections are still in use
    counts = json.loads(last_round())
    print(counts)
    assert sorted(counts) == [
        *sorted(f"connected to {one.partition(':')[0]}" for one in targets),
        "echoes on long connections",
    ]


@contextmanager
def _containerd(cluster: Cluster, name: str) -> Iterator[list[str]]:
    """Run a containerd without a CNI network on a host. Yield the options with which the machine uses it."""
    if why := containerd.missing():
        not_run(why)
    with tempfile.TemporaryDirectory() as short:  # the path of a socket has a limited length
        folder = Path(short)
        runtime = containerd.Containerd(folder, network=0)
        command = [*cluster.hosts.enter(name), *runtime.argv()]
        (folder / "networks" / "10-pods.conflist").unlink()
        busybox = find_busybox()
        assert busybox is not None
        write_archive(folder / "image.tar", busybox)
        load = "ctr", "-a", str(runtime.socket), "-n", "k8s.io", "images", "import", str(folder / "image.tar")
        with (cluster.machines.folder / f"containerd-{name}.out").open("w") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, env={**os.environ, **runtime.environment()})
        try:
            wait_until(lambda: cluster.machines.ask(name, *load).returncode == 0, PATIENCE_S)
            flags = "--runtime=cri", f"--cri-socket={runtime.address}", f"--cni-conf-dir={folder / 'networks'}"
            yield [f"--node-arg={flag}" for flag in (*flags, f"--pod-logs-dir={folder / 'logs'}")]
        finally:
            try:
                cluster.machines.stop(name)
                runtime.remove_pods()
            finally:
                process.terminate()
                process.wait()
                unmount_below(folder)


def test_containers_reach_services_across_two_routers(cluster: Cluster) -> None:
    hosts = cluster.hosts
    untouched = hosts.settings("m3")
    with _containerd(cluster, "m1") as first, _containerd(cluster, "m3") as second:
        cluster.found(*first)
        cluster.join("m3", "--node", *second)
        service = cluster.serve(("m1", "m3"), IMAGE, "nc", "-ll", "-p", "8080", "-e", "sh", "-c", _GREET)
        for client, host, port in (
            ("m1", service["clusterIP"], 80),
            ("m3", service["clusterIP"], 80),
            ("guest", hosts.address("m3"), service["ports"][0]["nodePort"]),
        ):
            fetch = f"for try in $(seq 40); do busybox nc {host} {port} -e sh -c 'head -n 1 >&2' 2>&1; done | sort -u"
            wait_until(lambda: set(hosts.run(client, "sh", "-c", fetch).split()) == {"m1", "m3"}, PATIENCE_S)  # noqa: B023
        for node in ("m1", "m3"):
            address, output = cluster.run_pod(node, IMAGE, "sh", "-c", _FETCH)
            print(f"container {address} on {node} -> Service by name, and the API: {output.split()}")
            assert output.split() == ["m1", "m3", "API"]
    cluster.remove_network("m3")
    assert hosts.settings("m3") == untouched
