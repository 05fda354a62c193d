"""The programs in examples/grpc miss no event and double no write while replicas fail.

All three programs run at once. Each reaches the replicas through its own relay, which can hold back answers.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.processes.options import split_address
from controlplane.client import GrpcClient
from controlplane.client.etcd_client import Acknowledged, EtcdClient
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.kubeconfig import kubeconfig_of
from tests.e2e.support import PATIENCE_S, REPOSITORY, Qd
from tests.ports import free_port
from tests.waiting import settle

pytestmark = [
    pytest.mark.long,
    pytest.mark.needs("go", "golang-go"),
    pytest.mark.needs("npm", "npm"),
    pytest.mark.timeout(300),
]

PORT_BASE = "21300"
FOLDER = REPOSITORY / "examples" / "grpc"
COMMANDS = {
    "python": [sys.executable, "-u", str(FOLDER / "client.py")],
    "go": [str(FOLDER / "bin" / "client")],
    "node": ["node", str(FOLDER / "client.js")],
}
#: Less than the timeout of the programs' watch, so that only keep-alives can end a silent watch in time.
RECOVERY_S = 40.0


@pytest.fixture(scope="module", autouse=True)
def built() -> None:
    subprocess.run(["make", "--silent", "grpc-examples"], cwd=REPOSITORY, check=True)


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    made = Qd(tmp_path_factory.mktemp("grpc"))
    try:
        made.ok("local", "up", "--replicas", "3", "--nodes", "1", "--port-base", PORT_BASE)
        yield made
    finally:
        made.clean_up()


class Relay:
    """Forwards one program's connections to the replicas."""

    def __init__(self) -> None:
        self.passes_answers = asyncio.Event()
        self.passes_answers.set()
        self._servers: list[asyncio.Server] = []
        self._writers: list[asyncio.StreamWriter] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def listen(self, replica: str) -> str:
        """Return a new address that leads to the replica."""
        self._servers.append(await asyncio.start_server(partial(self._accept, replica), "127.0.0.1", 0))
        return f"127.0.0.1:{self._servers[-1].sockets[0].getsockname()[1]}"

    def _accept(self, replica: str, requests: asyncio.StreamReader, program: asyncio.StreamWriter) -> None:
        self._writers.append(program)
        self._tasks.add(asyncio.create_task(self._serve(replica, requests, program)))

    async def _serve(self, replica: str, requests: asyncio.StreamReader, program: asyncio.StreamWriter) -> None:
        try:
            answers, server = await asyncio.open_connection(*split_address(replica))
        except OSError:  # the replica is dead
            program.close()
            return
        self._writers.append(server)
        self._tasks.add(asyncio.create_task(self._copy(requests, server, is_answer=False)))
        self._tasks.add(asyncio.create_task(self._copy(answers, program, is_answer=True)))

    async def _copy(self, source: asyncio.StreamReader, target: asyncio.StreamWriter, *, is_answer: bool) -> None:
        with suppress(ConnectionError):
            while data := await source.read(65536):
                if is_answer:
                    await self.passes_answers.wait()
                if target.is_closing():
                    break
                target.write(data)
        target.close()

    def silence(self) -> None:
        """Stop forwarding on the present connections but leave them open, like a pulled plug."""
        while self._tasks:
            self._tasks.pop().cancel()

    def reset(self) -> None:
        """Close the present connections and discard the answers that were held back."""
        self.silence()
        while self._writers:
            self._writers.pop().close()
        self.passes_answers.set()

    async def close(self) -> None:
        """Close all sockets. The program must have exited."""
        await settle(20)  # asyncio leaks a connection that it is accepting while the server closes
        for server in self._servers:
            server.close()
        self.reset()
        await settle(20)


class Program:
    """A running example and its output."""

    def __init__(self, language: str, kubeconfig: Path, relay: Relay) -> None:
        self.name, self.relay, self._log = f"hello-{language}", relay, kubeconfig.with_suffix(".log")
        with self._log.open("wb") as log:
            environment = {**os.environ, "KUBECONFIG": str(kubeconfig)}
            self.process = subprocess.Popen([*COMMANDS[language], "1000"], env=environment, stdout=log, stderr=log)

    @property
    def output(self) -> str:
        return self._log.read_text()

    @property
    def writes(self) -> list[str]:
        return re.findall(r"^write (\d+) applied$", self.output, re.MULTILINE)

    @property
    def events(self) -> list[tuple[int, str, str]]:
        found = re.findall(r"^  (\d+) (\w+) (\S+) .*\n", self.output, re.MULTILINE)
        return [(int(revision), change, pod) for revision, change, pod in found]

    async def until(self, holds: Callable[[], object]) -> None:
        deadline_s = asyncio.get_running_loop().time() + RECOVERY_S
        while not holds():
            assert self.process.poll() is None or holds(), f"{self.name} has exited:\n{self.output}"
            assert asyncio.get_running_loop().time() < deadline_s, f"{self.name} is stuck:\n{self.output}"
            await asyncio.sleep(0.05)

    async def goes_on(self) -> None:
        """Wait for another write and for another event."""
        writes, events = len(self.writes), len(self.events)
        await self.until(lambda: len(self.writes) > writes and len(self.events) > events)

    async def interrupt(self) -> None:
        self.process.send_signal(signal.SIGINT)
        await self.until(lambda: self.process.poll() is not None)
        assert self.process.returncode == 0, self.output


@pytest.fixture
async def programs(qd: Qd, tmp_path: Path) -> AsyncIterator[list[Program]]:
    """The running programs. Their kubeconfigs contain the certificates, like those of a cluster on machines."""
    cluster, started = LocalCluster.open(qd.root), []
    try:
        for language in COMMANDS:
            relay, kubeconfig = Relay(), tmp_path / language
            servers = {
                one.name: {"server": f"https://{await relay.listen(one.client)}"} for one in cluster.spec.replicas
            }
            kubeconfig.write_text(kubeconfig_of("admin", cluster.pki.admin, servers, current="r1", embed=True))
            started.append(Program(language, kubeconfig, relay))
        await all_go_on(started)
        yield started
    finally:
        for program in started:
            program.process.kill()
            program.process.wait()
            await program.relay.close()


@pytest.fixture
async def observer(qd: Qd) -> AsyncIterator[GrpcClient]:
    cluster = LocalCluster.open(qd.root)
    timeout_ms = int(PATIENCE_S * 1000)
    async with GrpcClient(cluster.spec.endpoints, credentials=cluster.credentials(), timeout_ms=timeout_ms) as client:
        yield client


async def all_go_on(programs: list[Program]) -> None:
    await asyncio.gather(*(program.goes_on() for program in programs))


def writes_in(deployment: Any) -> list[str]:
    return list(deployment.spec.template.spec.containers[0].args[1:])


async def hold_back_the_answer_to_a_write(program: Program, observer: GrpcClient) -> None:
    """Return when the cluster has applied a write whose answer the relay holds back."""
    while True:
        program.relay.passes_answers.clear()
        for _ in range(15):
            await asyncio.sleep(0.2)
            if len(writes_in(await observer.get(Deployment, program.name, namespace="default"))) > len(program.writes):
                return
        program.relay.passes_answers.set()  # keep-alives closed the connections before the next write
        await program.goes_on()


async def disconnect_between_writes(program: Program) -> None:
    """Cut the program off in its pause after a write. A compaction would remove the result of an unanswered write."""
    writes = len(program.writes)
    await program.until(lambda: len(program.writes) > writes)
    program.relay.silence()
    program.relay.passes_answers.clear()  # new connections cannot finish their handshake


async def history(observer: GrpcClient, kind: Any, name: str, since: str, is_last: Callable[[Any], bool]) -> list[Any]:
    """Read the events of a program's objects from the store's history, in one uninterrupted watch."""
    found = []
    async with asyncio.timeout(PATIENCE_S), observer.watch(kind, namespace="default", resource_version=since) as events:
        async for event in events:
            if event.object is not None and event.object.metadata.name.startswith(name):
                found.append(event)
                if is_last(event):
                    break
    return found


async def check_against_history(program: Program, observer: GrpcClient) -> None:
    (since,) = re.findall(r"listed \d+ pods at revision (\d+)", program.output)
    *_, deleted = await history(observer, Deployment, program.name, since, lambda event: event.type.name == "DELETED")
    assert writes_in(deleted.object) == program.writes, f"{program.name}: a write was doubled or lost"
    assert f"stored writes: {' '.join(program.writes)}\n" in program.output
    last = program.events[-1][0]
    events = await history(observer, Pod, program.name, since, lambda event: int(event.resource_version) >= last)
    happened = [(int(event.resource_version), event.type.name, event.object.metadata.name) for event in events]
    assert program.events == happened, f"{program.name}: an event was missed or repeated"


async def test_no_event_is_missed_and_no_write_is_doubled_while_replicas_fail(
    qd: Qd, programs: list[Program], observer: GrpcClient
) -> None:
    cluster = LocalCluster.open(qd.root)

    # Every replica dies in turn, so the leader dies, and so does the replica that serves each watch.
    for replica in cluster.spec.replicas:
        assert cluster.kill(replica.name)
        await all_go_on(programs)
        cluster.start(replica.name)
        leader = (await asyncio.to_thread(qd.status))["leader"]
    assert all("watch ended with UNAVAILABLE" in program.output for program in programs)

    # The leader dies after it has applied a write of each program, and the answers are lost.
    await asyncio.gather(*(hold_back_the_answer_to_a_write(program, observer) for program in programs))
    assert cluster.kill(leader)
    for program in programs:
        program.relay.reset()
    cluster.start(leader)
    await all_go_on(programs)

    for program in programs:
        program.relay.silence()
    await asyncio.sleep(0.5)  # the programs print what they have received
    await all_go_on(programs)

    await asyncio.gather(*(program.interrupt() for program in programs))
    await asyncio.to_thread(qd.status)
    for program in programs:
        await check_against_history(program, observer)


async def test_a_watch_whose_revision_is_compacted_lists_again(qd: Qd, programs: list[Program]) -> None:
    cluster = LocalCluster.open(qd.root)
    await asyncio.gather(*(disconnect_between_writes(program) for program in programs))
    async with EtcdClient(cluster.spec.endpoints, credentials=cluster.credentials()) as store:
        for _ in range(2):
            await store.put(b"/later", b"")
        revision = (await store.get_prefix(b"/later")).header.revision
        assert isinstance(await store.compact(revision), Acknowledged)
    await asyncio.sleep(0.5)  # the other replicas apply the compaction
    for program in programs:
        program.relay.reset()
    for program in programs:
        await program.until(
            lambda one=program: re.search(r"(?s)is compacted; listing again\n.*listed .*\n  \d", one.output)
        )
    await asyncio.gather(*(program.interrupt() for program in programs))


def run_all(folder: Path, *arguments: str) -> dict[str, tuple[int, str]]:
    """Run the programs at once, without KUBECONFIG. Return their exit codes and outputs."""
    environment = {name: value for name, value in os.environ.items() if name != "KUBECONFIG"}
    start = partial(subprocess.Popen, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    running = {language: start([*command, *arguments]) for language, command in COMMANDS.items()}
    outputs = {language: process.communicate()[0].decode() for language, process in running.items()}
    return {language: (running[language].returncode, output) for language, output in outputs.items()}


def test_the_programs_find_the_local_cluster_and_print_the_same_lines(qd: Qd) -> None:
    for language, (code, output) in run_all(qd.folder, "1").items():
        steps = re.findall(r"^(?:applied|write \d|stored|deleted).*", output, re.MULTILINE)
        name = f"deployment hello-{language}"
        assert (code, steps) == (0, [f"applied {name}", "write 1 applied", "stored writes: 1", f"deleted {name}"]), (
            output
        )


@pytest.mark.parametrize("is_stopped", [False, True], ids=["never started", "stopped"])
def test_without_a_cluster_the_programs_say_how_to_start_one(tmp_path: Path, is_stopped: bool) -> None:
    if is_stopped:
        (tmp_path / ".quarterdeck").mkdir()
        servers = {"r1": {"server": f"http://127.0.0.1:{free_port()}"}}
        (tmp_path / ".quarterdeck" / "kubeconfig").write_text(kubeconfig_of("admin", None, servers, current="r1"))
    for code, output in run_all(tmp_path).values():
        assert code == 1
        assert output.startswith("cannot reach the cluster of .quarterdeck/kubeconfig: ")
        assert output.endswith("Start a cluster with `make cluster` or `qd local up`.\n")


@pytest.mark.needs("grpcurl", "grpcurl from conda-forge")
def test_the_grpcurl_commands_of_the_manual_work(qd: Qd) -> None:
    (commands,) = re.findall(r"(?s)```sh\n(.*?)```", (REPOSITORY / "docs" / "reference" / "grpc.md").read_text())
    commands = commands.replace("127.0.0.1:7410", LocalCluster.open(qd.root).spec.replicas[0].client)
    done = subprocess.run(["bash", "-ec", commands], cwd=qd.folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "quarterdeck.v1.Resources\n" in done.stdout
