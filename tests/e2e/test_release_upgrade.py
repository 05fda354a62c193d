"""The documented upgrade from the last release, and the way back: pip installs real wheels on three machines, while
one client writes and others connect to a Service."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from controlplane.base.releases import PREVIOUS
from controlplane.qd.local_cluster.faults.hosts import Hosts
from tests.e2e.machines import PATIENCE_S, Machines, machines_on
from tests.e2e.support import REPOSITORY, wait_until
from tests.e2e.upgrades import container_pids, no_write_fails

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(1_500)]

NODES, ALL = ("m1", "m2"), ("m1", "m2", "m3")
#: A web server on each node, and a Service. The pods stay on their nodes, however long an agent takes to start.
POD = """
apiVersion: v1
kind: Pod
metadata: {name: web-NODE, labels: {app: web}}
spec:
  nodeName: NODE
  tolerations: [{operator: Exists}]
  containers:
    - name: main
      image: host
      command: [sh, -c, "exec python3 -m http.server -b $POD_IP 8080 2>/dev/null"]
      readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 2, timeoutSeconds: 10}
---
"""
NAMESPACE = """
{apiVersion: v1, kind: Namespace, metadata: {name: default, labels: {pod-security.kubernetes.io/enforce: privileged}}}
---
"""
SERVICE = "{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 8080}]}}"
#: Requests a page until SIGINT, each time through a new connection. Prints a line for each request.
CALLER = """
import socket, sys, time
while True:
    try:
        with socket.create_connection((sys.argv[1], 8080), 30) as connection:
            connection.sendall(b"HEAD / HTTP/1.0\\r\\n\\r\\n")
            said = "ok" if connection.recv(100).startswith(b"HTTP/1.0 200") else "no answer"
    except OSError as error:
        said = repr(error)
    print(said, time.strftime("%T"), flush=True)
    time.sleep(0.05)
"""


class InstalledMachines(Machines):
    """Machines that each have an environment of their own. The libraries are those of the tests."""

    def __init__(self, folder: Path, hosts: Hosts) -> None:
        super().__init__(folder, hosts)
        for name in ALL:
            run(sys.executable, "-m", "venv", "--without-pip", self.program(name).parent.parent)
            (packages,) = (folder / f"{name}-env").glob("lib/*/site-packages")
            (packages / "libraries.pth").write_text(sysconfig.get_path("purelib"))

    def program(self, name: str, program: str = "qd") -> Path:
        return self.folder / f"{name}-env" / "bin" / program

    def pip_install(self, name: str, *words: object) -> None:
        pip = (sys.executable, "-m", "pip", "--python", self.program(name, "python"))
        run(*pip, "install", "--no-deps", "--no-index", "--no-compile", *words)

    def type(self, name: str, *words: str) -> None:
        place = ("--name", name, "--data-dir", str(self.folder / name))
        self.start(name, [str(self.program(name)), *words, *place])

    def move_to(self, *install: object) -> None:
        """Follow the manual on every machine, in the order that ``qd upgrade`` names."""
        name, done = "m2", []
        while name:
            self.pip_install(name, *install)
            said = self.qd(name, "upgrade")
            assert "nothing to do" not in said
            done.append(name)
            name = said.partition("next: ")[2][:2]
        assert sorted(done) == list(ALL)

    def return_to(self, name: str, wheel: Path) -> None:
        """Follow the manual's steps for a downgrade. The signal is that of ``systemctl reload``."""
        self.pip_install(name, wheel)
        refused = self.ask(name, *self.command(name), "upgrade", "--dry-run")
        assert "downgrade" in refused.stderr, refused.stderr
        os.kill(self.command_pid(name), signal.SIGUSR1)

        def has_returned() -> bool:
            done = self.ask(name, *self.command(name), "upgrade", "--dry-run")
            return done.returncode == 0 and "nothing to do" in done.stdout

        wait_until(has_returned, PATIENCE_S)

    def pods(self) -> list[tuple[str, int, bool]]:
        """The uid of each pod, its restarts, and whether it is ready."""
        items = json.loads(self.qd("m1", "get", "pods", "-o", "json"))["items"]
        statuses = [
            (pod["metadata"]["uid"], one) for pod in items for one in pod["status"].get("containerStatuses", ())
        ]
        return [(uid, one.get("restartCount", 0), one.get("ready", False)) for uid, one in statuses]

    @contextmanager
    def calling(self, name: str, address: str) -> Iterator[Path]:
        """Call a Service from a machine during a ``with`` block. Yield the file with the results."""
        results = self.folder / f"calls-{name}"
        with results.open("w") as output:
            command = [*self._enter(name), sys.executable, "-c", CALLER, address]
            caller = subprocess.Popen(command, stdout=output, stderr=subprocess.DEVNULL)
        try:
            yield results
        finally:
            caller.send_signal(signal.SIGINT)
            caller.wait()


def run(*words: object, cwd: Path | None = None) -> None:
    done = subprocess.run([*map(str, words)], cwd=cwd, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(scope="module")
def wheels(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """The wheels of the last release and of this source tree."""
    old, new = tmp_path_factory.mktemp("old"), tmp_path_factory.mktemp("new")
    run("git", "archive", "--output", old / "source.tar", PREVIOUS.commit, cwd=REPOSITORY)
    run("tar", "-xf", "source.tar", cwd=old)
    for source, into in ((old, old), (REPOSITORY, new)):
        run("env", "QD_NATIVE=off", sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", into, cwd=source)
    return next(old.glob("*.whl")), next(new.glob("*.whl"))


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[InstalledMachines]:
    with machines_on(tmp_path, ALL, network=313) as plain:
        made = InstalledMachines(tmp_path, plain.hosts)
        try:
            yield made
        finally:
            for name in ALL:
                made.die(name)


@pytest.mark.parametrize("proxy_mode", ["nftables", "userspace"])
def test_upgrade_and_way_back_lose_no_write_restart_no_pod_and_refuse_no_connection(
    machines: InstalledMachines, wheels: tuple[Path, Path], proxy_mode: str
) -> None:
    old, new = wheels
    for name in ALL:
        machines.pip_install(name, old)
    machines.type("m1", "server", "--proxy-mode", proxy_mode)
    for name in ALL[1:]:
        machines.type(name, *machines.replica_command("m1"), *(() if name in NODES else ("--no-node",)))
        machines.wait_said(name, "the replica votes")
    web = "".join(POD.replace("NODE", node) for node in NODES)
    (machines.folder / "web.yaml").write_text(NAMESPACE + web + SERVICE)
    machines.qd("m1", "apply", "-f", str(machines.folder / "web.yaml"))
    wait_until(lambda: [ready for *_, ready in machines.pods()] == [True, True], PATIENCE_S)
    address = json.loads(machines.qd("m1", "get", "service", "web", "-o", "json"))["spec"]["clusterIP"]
    pods, pids = machines.pods(), [container_pids(machines, node) for node in NODES]
    for node in NODES:
        with machines.calling(node, address) as warming:
            wait_until(lambda: [line[:2] for line in warming.read_text().splitlines()[-20:]] == ["ok"] * 20, PATIENCE_S)

    with (
        no_write_fails(machines, ALL) as writer,
        machines.calling("m1", address) as first,
        machines.calling("m2", address) as second,
    ):
        machines.move_to("--upgrade", new)
        assert "the installed code already runs" in machines.qd("m1", "upgrade")
        assert (machines.pods(), [container_pids(machines, node) for node in NODES]) == (pods, pids)
        # The old release must also take over a pod that the new one has started.
        (machines.folder / "later.yaml").write_text(POD.replace("web-NODE", "later").replace("NODE", "m2"))
        machines.qd("m1", "apply", "-f", str(machines.folder / "later.yaml"))
        wait_until(lambda: [ready for *_, ready in machines.pods()] == [True] * 3, PATIENCE_S)
        pods, pids = machines.pods(), [container_pids(machines, node) for node in NODES]
        for name in ALL:
            machines.return_to(name, old)

    assert (machines.pods(), [container_pids(machines, node) for node in NODES]) == (pods, pids)
    calls = [f"{file.name}: {line}" for file in (first, second) for line in file.read_text().splitlines()]
    assert min(len(writer.acknowledged), len(calls)) > 50
    assert [line for line in calls if ": ok " not in line] == []
