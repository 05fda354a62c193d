"""The address of the API needs all replicas in its network, and the diagnosis learns when it does not answer."""

from __future__ import annotations

import socket
from contextlib import AbstractAsyncContextManager
from types import SimpleNamespace

import psutil
import pytest

from controlplane.base.errors import ConfigError
from controlplane.client.etcd_client import Acknowledged
from controlplane.diagnosis.published import READ_ALL, published_in
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.qd.machine.address_watch import AddressWatch
from controlplane.qd.machine.api_address import cannot_hold
from controlplane.qd.procedures import address_checks
from tests.unit.qd.machine.api_address_support import store_address


@pytest.fixture(autouse=True)
def interfaces(monkeypatch: pytest.MonkeyPatch) -> None:
    found = {
        device: [SimpleNamespace(family=socket.AF_INET, address=address, netmask="255.255.255.0")]
        for device, address in (("eth0", "192.0.2.1"), ("eth1", "198.51.100.1"))
    }
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: found)


@pytest.mark.parametrize(
    ("address", "other", "holds"),
    [
        ("192.0.2.100", "192.0.2.2", True),
        ("192.0.2.100", "203.0.113.2", False),
        ("192.0.2.100", "198.51.100.2", False),
        ("198.51.100.100", "192.0.2.2", True),  # a second network for clients
        ("198.51.100.100", "203.0.113.2", False),
    ],
)
def test_a_replica_behind_a_router_cannot_hold_the_address(address: str, other: str, holds: bool) -> None:
    assert cannot_hold(address, ["192.0.2.1:7412", f"{other}:7412"]) == ([] if holds else [other])


async def test_the_command_refuses_an_address_that_a_member_cannot_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the address was accepted, and was gone while that member led."""

    class Members(AbstractAsyncContextManager):
        def __init__(self, *_, **__) -> None: ...

        async def members(self):
            return [rpc_pb2.Member(peerURLs=[f"https://{ip}:7412"]) for ip in ("192.0.2.1", "203.0.113.2")]

        async def __aexit__(self, *_) -> None: ...

    monkeypatch.setattr(address_checks, "MembersClient", Members)
    with pytest.raises(ConfigError, match=r"replica at 203\.0\.113\.2 is outside the network of 192\.0\.2\.100"):
        await address_checks.check_free("192.0.2.100", 7410, ["192.0.2.1:7410"], None)


class AddressStore:
    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.writes = 0

    async def put(self, key: bytes, value: bytes):
        self.values[key] = value
        self.writes += 1
        return Acknowledged(1, rpc_pb2.PutResponse())

    async def get_prefix(self, prefix: bytes) -> rpc_pb2.RangeResponse:
        found = [kv_pb2.KeyValue(key=key, value=value) for key, value in self.values.items() if key.startswith(prefix)]
        return rpc_pb2.RangeResponse(kvs=found)

    async def causes(self) -> list[str]:
        return [one.cause for one in published_in(await self.get_prefix(READ_ALL.key), 0)]


async def test_an_outage_is_reported_again_after_a_restore_has_dropped_its_report() -> None:
    """Regression: `qd status --check` passed for the rest of the outage."""
    store = AddressStore()
    watch = AddressWatch(store, "m1", unheld=lambda: ["192.0.2.100"])
    for _ in range(3):
        await watch.check()
    store.values.clear()
    await watch.check()
    assert await store.causes() == ["address_missing"]


@pytest.mark.parametrize("end", ["the address answers", "the address is removed"])
async def test_a_lasting_outage_is_reported_once_and_withdrawn_by_any_machine(end: str) -> None:
    store, answers = AddressStore(), False

    async def accepts(_address: str) -> bool:
        return answers

    await store_address(store, "192.0.2.100:7410")
    watch = AddressWatch(store, "m1", accepts)
    for expected in ([], [], ["api_address_missing"], ["api_address_missing"]):
        await watch.check()
        assert await store.causes() == expected
    assert store.writes == 2

    answers = end == "the address answers"
    if not answers:
        await store_address(store, "")
    before = store.writes
    for _ in range(2):
        await AddressWatch(store, "m2", accepts).check()
    assert (await store.causes(), store.writes) == ([], before + 1)
