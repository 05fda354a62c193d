"""`qd token create --kubelet` prints the commands for a kubelet's machine."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.api.access.bootstrap_tokens import BootstrapToken
from controlplane.base.security import identity
from controlplane.local.pki import Pki
from controlplane.qd.cli import token as command
from controlplane.qd.machine.api_address import uncertified
from controlplane.transport.tls import Reloader
from tests.unit.chaos.fakes import JumpingClock
from tests.unit.qd.cli.commands import qd
from tests.unit.qd.machine.api_address_support import Store, store_address
from tests.unit.qd.machine.maintenance_support import FakeAdmin, FakeCluster


class Cluster:
    """Two replicas that record the tokens which they make."""

    def __init__(self) -> None:
        self.store = Store()
        self.published: list[str] = []
        self.roles: list[tuple[str, ...]] = []
        self.late: list[str] = []

    async def kubelet_token(self, endpoint: str, *_: object) -> BootstrapToken:
        self.published.append(endpoint)
        return BootstrapToken("abcdef", "a" * 16, 0, ())

    async def join_token(self, _authorities: bytes, roles: tuple[str, ...], _ttl_s: float) -> str:
        self.roles.append(roles)
        return "TOKEN"

    async def uncertified(self, *_: object) -> list[str]:
        return self.late


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Cluster:
    made, admin = Cluster(), Pki.create(tmp_path).admin
    settings = SimpleNamespace(
        resolve_endpoints=lambda: ["192.0.2.1:7410", "192.0.2.2:7410"],
        tls_files=lambda: admin,
        folder=tmp_path,
        admin=lambda: FakeAdmin(FakeCluster()),
        credentials=lambda: Reloader(admin),
    )
    replaced: dict[str, Any] = {
        "settings_of": lambda _: settings,
        "_client": lambda _: nullcontext(made.store),
        "join_tokens": lambda _: SimpleNamespace(create=made.join_token),
        "_kubelet_tokens": lambda _: nullcontext(SimpleNamespace(create=made.kubelet_token)),
        "uncertified": made.uncertified,
    }
    for name, value in replaced.items():
        monkeypatch.setattr(command, name, value)
    return made


def test_without_an_address_kubelets_get_one_replica_and_the_user_a_hint(cluster: Cluster) -> None:
    done = qd("token", "create", "--kubelet")
    assert done.stdout.startswith("kubeadm join 192.0.2.1:7410 --token abcdef.")
    assert "qd address api" in done.stderr
    assert "--pod-network" in done.stderr
    assert cluster.roles == []


@pytest.mark.parametrize("late", [[], ["192.0.2.2:7410"]])
def test_kubelets_get_the_address_of_the_cluster(cluster: Cluster, late: list[str]) -> None:
    cluster.late = late
    asyncio.run(store_address(cluster.store, "192.0.2.100:7410"))
    done = qd("token", "create", "--kubelet")
    assert done.stdout.startswith("kubeadm join 192.0.2.100:7410 ")
    assert cluster.published == ["192.0.2.100:7410"]
    assert ("will refuse 192.0.2.2:7410" in done.stderr) is bool(late)


def test_the_pod_network_joins_first_with_a_token_for_nodes(cluster: Cluster) -> None:
    network, kubeadm = qd("token", "create", "--kubelet", "--pod-network").stdout.splitlines()
    assert network == "qd join 192.0.2.1 --token TOKEN --node --kubelet --install"
    assert kubeadm.startswith("kubeadm join ")
    assert cluster.roles == [("node",)]
    assert "needs --kubelet" in qd("token", "create", "--pod-network").output


@pytest.mark.parametrize(("host", "refused"), [("192.0.2.100", False), ("192.0.2.200", True)])
async def test_a_replica_is_uncertified_if_its_certificate_lacks_the_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, host: str, refused: bool
) -> None:
    monkeypatch.setattr("controlplane.qd.machine.api_address._ANSWER_S", 60.0)
    monkeypatch.setattr("controlplane.qd.machine.api_address._CERTIFIED_S", 2.0)
    pki, who = Pki.create(tmp_path), identity.member("m1")
    pki.issue(who, ["m1", "192.0.2.100"])
    tls = Reloader(pki.files(who)).server()
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=tls) as server:
        replica = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        assert await uncertified([replica], host, Reloader(pki.admin).client, JumpingClock()) == [replica] * refused


@pytest.mark.parametrize("installed", [True, False])
def test_a_machine_that_systemd_runs_prints_a_command_that_installs_too(cluster, monkeypatch, installed) -> None:
    monkeypatch.setattr(command, "is_installed", lambda _: installed)
    printed = qd("token", "create").output
    assert printed == f"qd join 192.0.2.1 --token TOKEN --node{' --install' * installed}\n"
