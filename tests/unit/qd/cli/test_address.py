"""`qd address` keeps an address only if a machine takes it, and does not take one away from its users by mistake."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from controlplane.client.etcd_client import Acknowledged
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.qd.cli import address as command
from controlplane.qd.machine.movable.stored import load_addresses
from tests.unit.qd.cli.commands import qd
from tests.unit.qd.machine.api_address_support import store_address

API, SECOND = "192.0.2.100", "192.0.2.101"


class AddressKeyStore:
    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}
        self.cluster_id = 1
        self.is_taken = True

    async def put(self, key: bytes, value: bytes):
        self.values[key] = value
        return Acknowledged(1, rpc_pb2.PutResponse())

    async def delete(self, key: bytes):
        del self.values[key]
        return Acknowledged(1, rpc_pb2.DeleteRangeResponse())

    async def get_prefix(self, prefix: bytes) -> rpc_pb2.RangeResponse:
        found = [kv_pb2.KeyValue(key=key, value=value) for key, value in self.values.items() if key.startswith(prefix)]
        return rpc_pb2.RangeResponse(header=rpc_pb2.ResponseHeader(cluster_id=self.cluster_id), kvs=found)

    def added(self) -> tuple[str, ...]:
        return asyncio.run(load_addresses(self, "")).ips


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> AddressKeyStore:
    made = AddressKeyStore()
    asyncio.run(store_address(made, f"{API}:7410"))
    settings = SimpleNamespace(resolve_endpoints=lambda: ["192.0.2.1:7410"], credentials=object, report=AsyncMock())
    monkeypatch.setattr(command, "settings_of", lambda _: settings)
    for client in ("EtcdClient", "GrpcClient"):
        monkeypatch.setattr(command, client, lambda *_, **__: nullcontext(made))
    monkeypatch.setattr(command, "check_free", lambda *_: asyncio.sleep(0))
    monkeypatch.setattr(command, "is_taken_up", lambda *_: asyncio.sleep(0, made.is_taken))
    monkeypatch.setattr(command, "holder_of", lambda _: "m2")
    monkeypatch.setattr(command, "users_of_addresses", lambda _: asyncio.sleep(0, {SECOND: ["Service default/web"]}))
    return made


def test_an_address_that_no_machine_takes_is_not_kept(store: AddressKeyStore) -> None:
    store.is_taken = False
    done = qd("address", "add", SECOND)
    assert (done.exit_code, store.added()) == (1, ())
    assert f"no machine took {SECOND}" in done.output


@pytest.mark.parametrize("text", ["192.0.2.0/24", "example.org", "::1", "192.0.2.1:80"])
def test_only_a_single_ipv4_address_can_be_added(store: AddressKeyStore, text: str) -> None:
    done = qd("address", "add", text)
    assert (done.exit_code, store.added()) == (2, ())


def test_an_address_in_use_is_removed_only_by_force(store: AddressKeyStore) -> None:
    assert qd("address", "add", SECOND).exit_code == 0
    assert [line.split() for line in qd("address", "list").output.splitlines()[1:]] == [
        [API, "m2", "the", "API"],
        [SECOND, "m2", "Service", "default/web"],
    ]
    assert "qd address api --remove" in qd("address", "remove", API).output
    assert "is used by Service default/web" in qd("address", "remove", SECOND).output
    assert "would remove" in qd("address", "remove", SECOND, "--force", "--dry-run").output
    assert store.added() == (SECOND,)
    assert (qd("address", "remove", SECOND, "--force").exit_code, store.added()) == (0, ())


def test_a_restored_cluster_does_not_take_the_addresses_of_the_original(store: AddressKeyStore) -> None:
    qd("address", "add", SECOND)
    store.cluster_id = 2
    assert store.added() == ()
