"""The container image runs in containerd: as one replica, as three replicas, and as an agent.

Building the image downloads packages. ``QD_TEST_IMAGE`` may name an archive from ``make image`` instead.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from controlplane.qd.local_cluster.faults.hosts import Hosts
from tests.e2e.support import wait_until
from tests.golden.make_place import APPLICATION
from tools.debian import run_step
from tools.image import NAME, build_image

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.needs("ctr", "containerd"), pytest.mark.timeout(1500)]

PATIENCE_S = 200.0
_CONFIG = """
version = 2
root = "{0}/root"
state = "{0}/state"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
grpc.address = "{0}/containerd.sock"
"""


@pytest.fixture(scope="module")
def archive(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if given := os.environ.get("QD_TEST_IMAGE"):
        return Path(given)
    built = tmp_path_factory.mktemp("image") / "image.tar"
    build_image(built, Path(sys.prefix) / "debian")
    return built


@pytest.fixture(scope="module")
def ctr(archive: Path) -> Iterator[list[str]]:
    """The command for a containerd of this test that has the image."""
    with tempfile.TemporaryDirectory() as folder:  # the path of a socket must be short
        Path(folder, "config.toml").write_text(_CONFIG.format(folder))
        command = ["ctr", "--address", f"{folder}/containerd.sock", "--namespace", Path(folder).name.replace("_", "")]
        with subprocess.Popen(["containerd", "--config", f"{folder}/config.toml", "--log-level", "error"]) as daemon:
            try:
                asks = [*command, "version"]
                wait_until(lambda: subprocess.run(asks, capture_output=True, check=False).returncode == 0, PATIENCE_S)
                run_step(*command, "images", "import", archive)
                yield command
            finally:
                daemon.terminate()


class Containers:
    """Containers of the image, each with a host's network and a volume of its own."""

    def __init__(self, ctr: list[str], hosts: Hosts, folder: Path) -> None:
        self._ctr = ctr
        self._hosts = hosts
        self._folder = folder
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, *words: str, privileged: bool = False) -> None:
        """Run ``qd WORDS``. Unlike Docker, ctr replaces the image's entry point by the given command."""
        (self._folder / name).mkdir(exist_ok=True)
        command = [
            *self._ctr, "run", "--rm", *(["--privileged"] if privileged else []),
            "--with-ns", f"network:/run/netns/{self._hosts.enter(name)[-1]}",
            "--mount", f"type=bind,src={self._folder / name},dst=/var/lib/quarterdeck,options=rbind:rw",
            NAME, name, *(["tini", "--", "qd", *words, "--name", name] if words else []),
        ]  # fmt: skip
        with (self._folder / f"{name}.out").open("wb") as log:
            self.running[name] = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def wait_said(self, name: str, text: str) -> list[str]:
        """Wait until a container has printed a text. Return the words of the first line with it."""
        log = self._folder / f"{name}.out"
        wait_until(lambda: text in log.read_text() or self.running[name].poll() is not None, PATIENCE_S)
        assert text in log.read_text()
        return next(line for line in log.read_text().splitlines() if text in line).split()

    def execute(self, name: str, *command: str) -> str:
        return run_step(*self._ctr, "tasks", "exec", "--exec-id", os.urandom(8).hex(), name, *command)

    def stop(self, name: str, signal: str = "SIGPWR") -> int:
        """End a container, and return its exit code."""
        process = self.running.pop(name)
        if process.poll() is None:
            run_step(*self._ctr, "tasks", "kill", "--signal", signal, name)
        return process.wait(PATIENCE_S)


@pytest.fixture
def containers(ctr: list[str], tmp_path: Path) -> Iterator[Containers]:
    with Hosts(("r1", "r2", "r3", "n1"), network=341, owner=str(tmp_path)) as hosts:
        made = Containers(ctr, hosts, tmp_path)
        yield made
        with ExitStack() as stack:
            for name in list(made.running):
                stack.callback(made.stop, name, "SIGKILL")


def test_one_replica_with_its_node_needs_no_privileges_and_keeps_its_state_in_the_volume(
    containers: Containers,
) -> None:
    containers.start("r1")  # the image's own command
    containers.wait_said("r1", "runs: a replica and a node")
    containers.execute("r1", "qd", "apply", "-f", "examples/privileged/default.yaml", "-f", "examples/web.yaml")
    containers.execute("r1", "qd", "rollout", "status", "deployment/web", "--timeout", "200s")
    assert containers.stop("r1") == 0
    containers.start("r1")
    containers.wait_said("r1", "runs: a replica")
    assert "web" in containers.execute("r1", "qd", "get", "deployments")


def test_the_python_of_the_image_has_its_libraries_time_zones_and_authorities(ctr: list[str]) -> None:
    script = """
import bz2, compression.zstd, ctypes, lzma, sqlite3, ssl, sys, zoneinfo
print(sys.version_info >= (3, 14), zoneinfo.ZoneInfo("Europe/Berlin"))
print(bool(ssl.create_default_context().get_ca_certs()))"""
    said = run_step(*ctr, "run", "--rm", NAME, "python", "/usr/bin/python3", "-c", script)
    assert said.split() == ["True", "Europe/Berlin", "True"]


def test_a_node_of_the_image_backs_up_and_restores_a_volume(containers: Containers, tmp_path: Path) -> None:
    def starts() -> list[str]:
        return [path.read_text() for path in tmp_path.glob("r1/node/volumes/[!.]*/starts")]

    containers.start("r1", "server", privileged=True)
    containers.wait_said("r1", "runs: a replica and a node")
    (tmp_path / "r1/application.yaml").write_text(APPLICATION)
    containers.execute("r1", "qd", "apply", "-f", "examples/privileged/default.yaml")
    containers.execute("r1", "qd", "apply", "-f", "/var/lib/quarterdeck/application.yaml")
    wait_until(lambda: starts() == ["started\n"], PATIENCE_S)
    for words in ("enable /var/lib/quarterdeck/place", "now", "restore -n default --claim data --yes"):
        containers.execute("r1", "qd", "backup", *words.split())
    wait_until(lambda: "started\n" * 2 in starts(), PATIENCE_S)
    containers.execute("r1", "python3", "-c", "import s3fs")


def test_three_replicas_and_an_agent_serve_on_when_a_replica_is_killed(containers: Containers) -> None:
    containers.start("r1", "server", "--no-node")
    as_node = containers.wait_said("r1", " --node")[1:]
    for name in ("r2", "r3"):
        as_replica = containers.execute("r1", "qd", "token", "create", "--replica").split()[1:]
        containers.start(name, *as_replica, "--no-node")
        containers.wait_said(name, "the replica votes")
    containers.start("n1", *as_node, privileged=True)
    containers.wait_said("n1", "runs: a node")
    containers.stop("r1", "SIGKILL")
    containers.execute("r2", "qd", "apply", "-f", "examples/privileged/default.yaml", "-f", "examples/web.yaml")
    containers.execute("r3", "qd", "rollout", "status", "deployment/web", "--timeout", "200s")
    address = containers.execute("r3", "qd", "get", "service", "web").splitlines()[1].split()[2]
    get = f"import urllib.request as r; print(r.urlopen('http://{address}:8080', timeout=60).read().decode())"
    assert containers.execute("n1", "python3", "-c", get).startswith("hello from web-")
    assert containers.stop("n1") == 0
