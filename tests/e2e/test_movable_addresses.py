"""Applications at movable addresses, on machines: what the experiments of ``qd chaos`` do not show."""

from __future__ import annotations

import json
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from chaos import releases
from tests.e2e.machines import PATIENCE_S, Machines, machines_on, release
from tests.e2e.support import wait_until

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(900)]

REPLICAS = ("m1", "m2", "m3")
#: Answers a request with its node and the client's address. It never answers the path /wait.
SERVER = """
import asyncio, os
async def serve(reader, writer):
    if b"/wait" in await reader.read(4096):
        await reader.read()
    body = f"{os.environ['NODE']} {writer.get_extra_info('peername')[0]}".encode()
    writer.write(b"HTTP/1.1 200 OK\\r\\nConnection: close\\r\\nContent-Length: %d\\r\\n\\r\\n%s" % (len(body), body))
    writer.close()
async def main():
    await (await asyncio.start_server(serve, os.environ["POD_IP"], 8080)).serve_forever()
asyncio.run(main())
"""


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with machines_on(tmp_path, (*REPLICAS, "m4", "printer"), network=316) as made:
        yield made


def apply(machines: Machines, *objects: dict[str, object]) -> None:
    (machines.folder / "objects.yaml").write_text("\n---\n".join(map(json.dumps, objects)))
    machines.qd("m1", "apply", "-f", "examples/privileged/default.yaml", "-f", "objects.yaml")


def pod(app: str, node: str) -> dict[str, object]:
    container = {
        "name": "main", "image": "host", "command": ["python3", "-c", SERVER], "env": [{"name": "NODE", "value": node}],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 10},
    }  # fmt: skip
    metadata = {"name": f"{app}-{node}", "labels": {"app": app}}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata,
        "spec": {"nodeName": node, "containers": [container]},
    }


def service(app: str, **spec: object) -> dict[str, object]:
    spec = {"type": "LoadBalancer", "selector": {"app": app}, "ports": [{"port": 8000, "targetPort": 8080}], **spec}
    return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": app}, "spec": spec}


INGRESS = {
    "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "web"},
    "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 8000}}}},
}  # fmt: skip


def published(machines: Machines, kind: str, name: str) -> list[str]:
    status = json.loads(machines.qd("m1", "get", kind, name, "-o", "json")).get("status", {})
    return [one["ip"] for one in status.get("loadBalancer", {}).get("ingress", [])]


def get(ip: str, port: int = 8000, path: str = "/") -> str:
    """Return the body of an answer, or what went wrong."""
    try:
        with socket.create_connection((ip, port), 3.0) as connection:
            connection.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
            return connection.makefile("rb").read().decode().partition("\r\n\r\n")[2]
    except OSError as error:
        return repr(error)


def wait_served(ip: str, nodes: set[str], port: int = 8000) -> None:
    wait_until(lambda: {get(ip, port).partition(" ")[0] for _ in range(20)} == nodes, PATIENCE_S)


@contextmanager
def no_request_fails(*targets: tuple[str, int]) -> Iterator[None]:
    stop, failures = threading.Event(), []

    def ask(target: tuple[str, int]) -> None:
        while not stop.wait(0.05):
            if not (answer := get(*target)).startswith("m"):
                failures.append((time.strftime("%T"), target, answer))

    threads = [threading.Thread(target=ask, args=(one,)) for one in targets]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert failures == []


def test_a_second_address_follows_the_pod_of_a_local_service(machines: Machines) -> None:
    hosts = machines.hosts
    first, second = hosts.free_address(100), hosts.free_address(101)
    machines.form_cluster(REPLICAS[:1])
    for name in ("m2", "m4"):
        machines.type(name, *machines.join_commands("m1")[1])
    machines.run(
        "printer", "nft", "add table ip wall; add chain ip wall in { type filter hook input priority 0; policy drop; }"
    )
    refused = machines.ask("m1", *machines.command("m1"), "address", "add", hosts.address("printer"))
    assert f"is in use by the host {hosts.mac('printer')}" in refused.stderr

    machines.qd("m1", "address", "api", first)
    machines.qd("m1", "address", "add", second)
    apply(machines, pod("web", "m1"), service("web"))
    wait_served(first, {"m1"})
    ports = [{"port": 8000, "targetPort": 8080, "nodePort": 30080}]
    apply(machines, pod("shop", "m4"), service("shop", externalTrafficPolicy="Local", ports=ports))
    wait_until(lambda: get(second) == f"m4 {hosts.address('outside')}", PATIENCE_S)
    assert [published(machines, "service", name) for name in ("web", "shop")] == [[first], [second]]
    assert get(hosts.address("m2")).startswith("m1 ")
    assert machines.qd("m1", "address", "list").splitlines()[2].split() == [second, "m4", "Service", "default/shop"]
    assert "With --force" in machines.ask("m1", *machines.command("m1"), "address", "remove", second).stderr

    apply(machines, pod("shop", "m2"))
    wait_until(lambda: get(hosts.address("m2"), 30080).startswith("m2 "), PATIENCE_S)
    with no_request_fails((second, 8000)):
        machines.qd("m1", "delete", "pod", "shop-m4")
        wait_until(lambda: hosts.holders(second) == ["m2"], PATIENCE_S)
        time.sleep(2)

    assert get(hosts.address("m4"), 7414, "/traffic") == "ok\n"
    machines.qd("m1", "cordon", "m4")
    wait_until(lambda: get(hosts.address("m4"), 7414, "/traffic") == "the node is cordoned\n", PATIENCE_S)

    machines.run("printer", "ip", "address", "add", f"{second}/24", "dev", "eth0")
    wait_until(lambda: hosts.holders(second) == ["printer"], PATIENCE_S)
    wait_until(lambda: f"no machine holds {second}" in machines.ask("m1", *machines.command("m1"), "status").stdout, 60)
    machines.run("printer", "ip", "address", "del", f"{second}/24", "dev", "eth0")
    wait_served(second, {"m2"})
    machines.qd("m1", "address", "remove", second, "--force")
    wait_until(lambda: hosts.holders(second) == [], PATIENCE_S)


@pytest.mark.parametrize("mode", ["nftables", "userspace"])
def test_waiting_clients_are_reset_when_the_holder_and_their_pod_lose_power(machines: Machines, mode: str) -> None:
    address = machines.hosts.free_address()
    machines.type("m1", "server", "--proxy-mode", mode)
    for name in REPLICAS[1:]:
        machines.join(name, "m1")
    machines.qd("m1", "address", "api", address)
    apply(machines, *(pod("web", name) for name in REPLICAS), service("web"), INGRESS)
    for port in (8000, 80):
        wait_served(address, set(REPLICAS), port)
    time.sleep(5)  # the address may still move to a machine whose Ingress server was faster
    (holder,) = machines.hosts.holders(address)
    survivor = next(name for name in REPLICAS if name != holder)
    apply(machines, pod("db", holder), service("db", ports=[{"port": 5432, "targetPort": 8080}]))
    targets = [(address, 8000), (address, 80), (machines.hosts.address(survivor), 5432)]
    wait_served(targets[2][0], {holder}, 5432)
    waiting = [socket.create_connection(target, 30.0) for target in targets]
    for connection in waiting:
        connection.sendall(b"GET /wait HTTP/1.0\r\n\r\n")
    time.sleep(3)  # the holder tells the others of its connections once a second

    machines.pull_plug(holder)
    for connection in waiting:
        with connection, pytest.raises(ConnectionResetError):
            connection.recv(1)
    for port in (8000, 80):
        wait_served(address, set(REPLICAS) - {holder}, port)


def test_the_address_stays_up_through_upgrades_and_a_killed_command(machines: Machines) -> None:
    address = machines.hosts.free_address()
    for name in REPLICAS:
        machines.install(name, releases.source_of(releases.newest(), machines.folder / "last-release"))
    machines.form_cluster(REPLICAS)
    machines.qd("m1", "address", "api", address)
    external = service("web", type="ClusterIP", externalIPs=[address], ports=[{"port": 9000, "targetPort": 8080}])
    external["metadata"] = {"name": "external"}
    apply(machines, *(pod("web", name) for name in REPLICAS), service("web"), external, INGRESS)
    own = [(machines.hosts.address("m1"), port) for port in (8000, 80)]
    for ip, port in (*own, (address, 9000)):
        wait_served(ip, set(REPLICAS), port)

    def upgrade(build: str) -> None:
        new = release(machines.folder / build)
        status = json.loads(machines.qd("m1", "status", "-o", "json"))
        for name in sorted(REPLICAS, key=lambda one: one == status["leader"]):
            machines.install(name, new)
            machines.qd(name, "upgrade")

    with no_request_fails(*own):
        upgrade("second")
        wait_until(
            lambda: published(machines, "service", "web") == published(machines, "ingress", "web") == [address], 60
        )
        wait_served(address, set(REPLICAS), 80)
        time.sleep(5)
    holders = machines.hosts.holders(address)
    with no_request_fails(*own, (address, 8000), (address, 9000), (address, 80)):
        upgrade("third")
    assert machines.hosts.holders(address) == holders

    machines.kill_command(holders[0])
    wait_until(lambda: machines.hosts.holders(address) not in ([], holders), PATIENCE_S)
    wait_served(address, set(REPLICAS))
