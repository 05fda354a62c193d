"""The address of the API follows the leader, and kubeconfigs use it."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.machine.api_address import device_for, follow_leader, load_address, store_address
from controlplane.machine.cluster import JoinedReplica
from controlplane.machine.contexts import contexts_of
from tests.unit.machine.api_address_support import Store

ADDRESS = "192.0.2.100:7410"
LOST = StatusError(Code.UNAVAILABLE, "no leader")


class Script(SystemClock):
    """The answers of the cluster in each round, and what the machine holds after each."""

    def __init__(self, *rounds: tuple[str, bool | StatusError]) -> None:
        self.rounds = rounds
        self.held: list[str] = []

    async def address(self) -> str:
        return self.rounds[len(self.held)][0]

    async def leads(self) -> bool:
        if isinstance(answer := self.rounds[len(self.held)][1], StatusError):
            raise answer
        return answer

    async def spread_over(self) -> list[str]:
        raise LOST  # the address must not depend on this answer

    def hold(self, address: str, replicas: list[str]) -> None:
        self.held.append(address)

    def release(self) -> None:
        self.held.append("")

    async def sleep(self, seconds: float) -> None:
        if len(self.held) == len(self.rounds):
            raise asyncio.CancelledError


async def test_only_a_leader_with_a_quorum_holds_the_address_and_never_a_name() -> None:
    script = Script((ADDRESS, False), (ADDRESS, True), (ADDRESS, LOST), (ADDRESS, True), ("", True), ("api:7410", True))
    with pytest.raises(asyncio.CancelledError):
        await follow_leader(script, script.address, script.leads, script.spread_over, script)
    assert script.held == ["", ADDRESS, "", ADDRESS, "", ""]


async def test_a_restored_cluster_does_not_take_the_address_of_the_original() -> None:
    store = Store()
    assert await load_address(store) == ""
    await store_address(store, ADDRESS)
    assert await load_address(store) == ADDRESS
    store.cluster_id = 2
    assert await load_address(store) == ""
    store.value = b"[1"
    assert await load_address(store) == ""


def test_a_loopback_address_cannot_move() -> None:
    with pytest.raises(ConfigError, match="is not in a network of this machine"):
        device_for("127.0.0.9")


def test_the_first_context_has_the_clusters_address_and_each_started_replica_has_one() -> None:
    replicas = [JoinedReplica("m1", "a:7412", "a:7410"), JoinedReplica("", "b:7412", "")]
    assert contexts_of(replicas, "") == {"m1": {"server": "https://a:7410"}}
    assert list(contexts_of(replicas, ADDRESS).items()) == [
        ("quarterdeck", {"server": f"https://{ADDRESS}", "tls-server-name": "kubernetes"}),
        ("m1", {"server": "https://a:7410"}),
    ]
