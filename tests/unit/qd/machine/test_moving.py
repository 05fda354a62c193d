"""Machines find their cluster at new addresses, and only their own cluster. Everything happens on loopback."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.security import identity
from controlplane.base.security.pki import read_certificate
from controlplane.local.pki import Pki
from controlplane.qd.cli.join import continue_as
from controlplane.qd.machine import life
from controlplane.qd.machine.discovery import answering, find_replicas, load_moved
from controlplane.qd.machine.join_server import JoinServer
from controlplane.qd.machine.newcomer import JoinError, ask_replicas, renew
from controlplane.qd.machine.running import MachineProcesses, replica_argv
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.qd.machine.tokens import JoinToken, authority_digest
from tests.unit.qd.machine.joining_support import Cluster


class NoWait(SystemClock):
    """Lets the event loop answer a datagram, which loopback usually delivers at once."""

    async def sleep(self, seconds: float) -> None:
        for _ in range(5):
            await asyncio.sleep(0)


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """One folder for all machines of the cluster."""
    monkeypatch.setattr("controlplane.qd.machine.newcomer._CONNECT_S", 60.0)
    pki = Pki.create(tmp_path / "pki")
    pki.issue(identity.member("m1"), ["m1", "127.0.0.1"])
    pki.issue(identity.node("m2"), ["m2", "192.0.2.2"])
    return tmp_path


@pytest.fixture
async def first(folder: Path) -> AsyncIterator[MachineSettings]:
    """A machine with a replica, whose join server runs."""
    machine = MachineSettings("m1", "127.0.0.1", 0, cluster_token="t")
    cluster = Cluster()
    cluster.nodes.add("m2")
    server = JoinServer(folder, machine, cluster, clock=SystemClock())
    await server.start()
    yield replace(machine, port=server.port)
    await server.stop()


def second(first: MachineSettings) -> MachineSettings:
    """A machine that knows only an old address of the first."""
    return replace(first, name="m2", address="127.0.0.2", endpoints=(replace(first, address="127.0.0.9").client,))


async def test_a_broadcast_finds_only_replicas_of_the_same_cluster_and_authority(
    first: MachineSettings, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    monkeypatch.setattr(MachineSettings, "client", property(lambda self: f"{self.address}:{port}"))
    Pki.create(folder / "stranger" / "pki")
    async with answering(first):
        found: dict[str, MachineSettings] = {}
        for _ in range(1000):  # a busy kernel may deliver a datagram late
            if found := await find_replicas(second(first), folder, NoWait()):
                break
        assert found == {"m1": MachineSettings("m1", first.address, first.port)}
        assert await find_replicas(replace(second(first), cluster_token="other"), folder, NoWait()) == {}
        assert await find_replicas(second(first), folder / "stranger", NoWait()) == {}


async def test_a_damaged_answer_and_an_address_that_is_not_the_replicas_are_ignored(
    first: MachineSettings, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: a null byte ended `qd server`, and a host that forwards to a replica was taken for that replica."""

    async def answers(*_: object) -> set[str]:
        return {"127.0.0.1\0:1", "", "127.0.0.3:1"}

    connect = asyncio.open_connection

    async def forward(host: str, port: int, **options: Any) -> object:
        if host == "127.0.0.3":
            return await connect(first.address, first.port, server_hostname=host, **options)
        return await connect(host, port, **options)

    monkeypatch.setattr("controlplane.qd.machine.discovery._broadcast", answers)
    monkeypatch.setattr(asyncio, "open_connection", forward)
    assert await find_replicas(second(first), folder, NoWait()) == {}


async def test_join_with_an_address_tells_the_replica_where_its_peer_is(first: MachineSettings, folder: Path) -> None:
    machine = await continue_as(second(first), folder, first.entrance, None)
    assert machine.endpoints[0] == first.client
    argv = replica_argv(machine, folder, pki_of(folder).admin, load_moved(folder).values())
    assert argv[argv.index("--initial-cluster") + 1].endswith(f",m1={first.peer}@{first.client}@{first.http}")


async def test_join_with_the_token_of_another_cluster_does_not_run_the_own_one(folder: Path) -> None:
    """Regression: after a mistaken `qd server`, `qd join` said that it continues, and ran the machine's own cluster."""
    machine = MachineSettings("m2", "127.0.0.2")
    own = JoinToken("abcdef", "a" * 26, authority_digest(pki_of(folder).ca.read_bytes()))
    with pytest.raises(JoinError, match=r"belongs to another cluster.*--rejoin"):
        await continue_as(machine, folder, None, replace(own, authority="a" * 52))
    Pki.create(folder / "pki", force=True)
    assert await continue_as(machine, folder, None, own) == machine


async def test_a_node_follows_a_restored_cluster_and_a_replica_does_not(first: MachineSettings, folder: Path) -> None:
    survivor = replace(second(first), cluster_token="lost")
    with pytest.raises(JoinError, match="was restored from a snapshot"):
        await continue_as(survivor, folder, first.entrance, None)
    node = await continue_as(replace(survivor, replica=False), folder, first.entrance, None)
    assert node.cluster_token == first.cluster_token
    assert survivor.endpoints[0] not in node.endpoints


@pytest.mark.parametrize("who", [identity.user("alice"), identity.kubelet("k1")])
@pytest.mark.parametrize("path", ["/v1/renew", "/v1/backup"])
async def test_only_machines_get_certificates_and_backups(
    first: MachineSettings, folder: Path, who: identity.Identity, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controlplane.qd.machine.requests._certificate", lambda _request: SimpleNamespace(identity=who))
    with pytest.raises(JoinError, match="needs the certificate of a replica or node"):
        await ask_replicas([first.entrance], pki_of(folder).admin, path, {})


async def test_a_node_gets_a_certificate_only_for_the_address_that_it_has(first: MachineSettings, folder: Path) -> None:
    files = pki_of(folder).files(identity.node("m2"))
    with pytest.raises(JoinError, match=r"came from 127\.0\.0\.1"):
        await renew([first.entrance], files, certificate=True, address="192.0.2.1")
    await renew([first.entrance], files, certificate=True, address="127.0.0.1")
    assert set(read_certificate(files.cert.read_bytes()).names) == {"m2", "localhost", "127.0.0.1"}


class Minute(SystemClock):
    """A clock that advances only by sleeps, and cancels the sleeper after a minute."""

    now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s

    async def sleep(self, seconds: float) -> None:
        self.now_s += seconds
        if self.now_s > 60:
            raise asyncio.CancelledError


@pytest.mark.parametrize(("address", "restarts"), [("192.0.2.1", 0), ("192.0.2.11", 1)])
@pytest.mark.parametrize("answers", [False, True])
async def test_a_replica_without_a_quorum_restarts_once_for_a_moved_peer_and_its_agent_waits_until_it_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, address: str, restarts: int, answers: bool
) -> None:
    async def find(*_: object) -> dict[str, MachineSettings]:
        return {"m1": MachineSettings("m1", address)}

    monkeypatch.setattr(life, "find_replicas", find)
    monkeypatch.setattr(life, "find_restored", AsyncMock(return_value="192.0.2.1:7409"))
    running = Mock(folder=tmp_path, replica_answers=answers, has_agent=lambda: False)
    machine = MachineSettings("m2", "192.0.2.12", endpoints=("192.0.2.1:7410",), started=True)
    with pytest.raises(asyncio.CancelledError):
        await life.search_peers(cast("MachineProcesses", running), machine, Minute())
    assert (running.restart_replica.call_count, running.start_agent.call_count) == (restarts, int(answers))
    said = [call.args[0] for call in running.say.call_args_list]
    assert any("run `qd join 192.0.2.1:7409 --token TOKEN --rejoin`" in one for one in said) == answers
