"""`qd address api` keeps an IPv4 address only if a machine serves it."""

from __future__ import annotations

import asyncio
import signal
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from controlplane.qd.cli import api_address as command
from controlplane.qd.machine.api_address import load_address
from tests.unit.qd.cli.commands import qd
from tests.unit.qd.machine.api_address_support import Store, store_address

BEFORE = "api.example:7410"


async def served(*_: object) -> bool:
    return True


async def not_served(*_: object) -> bool:
    return False


async def interrupted(*_: object) -> None:
    signal.raise_signal(signal.SIGINT)
    await asyncio.Event().wait()


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Store:
    made = Store()
    asyncio.run(store_address(made, BEFORE))
    settings = SimpleNamespace(resolve_endpoints=lambda: ["192.0.2.1:7410"], credentials=object, report=AsyncMock())
    monkeypatch.setattr(command, "settings_of", lambda _: settings)
    monkeypatch.setattr(command, "EtcdClient", lambda *_, **__: nullcontext(made))
    monkeypatch.setattr(command, "check_free", lambda *_: asyncio.sleep(0))
    return made


@pytest.mark.parametrize(
    ("wait", "code", "after"), [(served, 0, "192.0.2.100:7410"), (not_served, 1, BEFORE), (interrupted, 130, BEFORE)]
)
def test_the_old_address_stays_unless_the_new_one_is_served(store, monkeypatch, wait, code, after) -> None:
    monkeypatch.setattr(command, "is_taken_up", wait)
    done = qd("address", "api", "192.0.2.100")
    assert (done.exit_code, asyncio.run(load_address(store))) == (code, after)
    assert (f"kubelets that use {BEFORE} are cut off" in done.output) is (after != BEFORE)


def test_removing_the_address_says_what_happens_to_kubeconfigs(store: Store) -> None:
    assert f"kubeconfigs that use {BEFORE}" in qd("address", "api", "--remove").output
    assert asyncio.run(load_address(store)) == ""
    assert "has no API address" in qd("address", "api", "--remove").output


def test_applications_keep_the_address_that_the_api_gives_up(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    kept: list[str] = []
    asyncio.run(store_address(store, "192.0.2.100:7410"))
    monkeypatch.setattr(command, "GrpcClient", lambda *_, **__: nullcontext())
    monkeypatch.setattr(command, "users_of_addresses", lambda _: asyncio.sleep(0, {"192.0.2.100": ["the Ingresses"]}))
    monkeypatch.setattr(command, "add_address", lambda _, ip: asyncio.sleep(0, kept.append(ip)))
    assert "192.0.2.100 still serves the Ingresses" in qd("address", "api", "--remove").output
    assert (kept, asyncio.run(load_address(store))) == (["192.0.2.100"], "")


@pytest.mark.parametrize("moment", ["check_free", "is_taken_up"])
def test_a_concurrent_change_of_the_api_address_is_kept(store, monkeypatch, moment) -> None:
    """Regression: the command overwrote it, and so did its return to the old address."""
    monkeypatch.setattr(command, moment, lambda *_: store_address(store, "other.example:7410"))
    done = qd("address", "api", "192.0.2.100")
    assert (done.exit_code, asyncio.run(load_address(store))) == (1, "other.example:7410")
