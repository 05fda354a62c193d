"""A real proxy and a real DNS server obey the orders of a chaos run."""

from __future__ import annotations

import asyncio
import json
import os
import random
import socket
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.files.directories import socket_address
from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.dns import dns_message as dns
from node.dns.cluster_names import DOMAIN, ClusterNames
from node.dns.dns_server import DnsServer
from node.dns.pod_names import PodNames
from node.faults.orders import LEASE_S, RELAY_HEADLESS, CallerPod, CallTally, FaultOrder
from node.faults.server import FaultServer
from node.layout import Layout, write_json
from node.proxy.userspace import UserspaceProxy
from tests.fakes.api import FakeApi
from tests.unit.node.proxy.relay_support import free_port
from tests.unit.node.proxy.table_support import endpoint_slice, service

VIP, BACKEND, CART, OTHER = "127.77.2.1", "127.77.0.1", "127.77.1.1", "127.77.1.2"
ONLY_CART = [CallerPod("uid", "cart", CART, "")]
QUIT = b"close the connection"
Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class HandClock(SystemClock):
    """Its time moves only when the test says so."""

    now_s = 0.0

    def monotonic(self) -> float:
        return self.now_s


@dataclass
class Site:
    folder: Path
    port: int
    clock: HandClock
    stack: ExitStack

    async def send(self, line: bytes) -> bytes:
        with socket_address(self.folder / "faults") as path:
            reader, writer = await asyncio.open_unix_connection(path)
        with closing(writer):
            writer.write(line + b"\n")
            return await reader.readline()

    async def order(self, effect: str, name: str = "1", service: str = "default/web", **fields: Any) -> CallTally:
        answer = json.loads(await self.send(json.dumps(asdict(FaultOrder(name, effect, service, **fields))).encode()))
        return CallTally(**answer[0][2]) if answer else CallTally()

    async def silence_until(self, holds: Callable[[CallTally], object]) -> CallTally:
        while not holds(seen := await self.order("silence")):
            self.clock.now_s += 1
            await asyncio.sleep(0.02)
        return seen

    async def connect(self, source: str = CART, target: str = VIP) -> Stream:
        reader, writer = await asyncio.open_connection(target, self.port, local_addr=(source, 0))
        self.stack.callback(writer.close)
        return reader, writer

    async def lookup(self, source: str, *labels: str) -> list[str]:
        with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
            sock.bind((source, 0))
            sock.sendto(dns.query(1, (*labels, "web", "default", "svc", *DOMAIN), dns.A), ("127.0.0.1", self.port))
            _, found = dns.addresses_in(await asyncio.get_running_loop().sock_recv(sock, 512), dns.A)
        return [socket.inet_ntoa(one) for _, one in found]


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError):
        while (data := await reader.read(65536)) not in (b"", QUIT):
            writer.write(data)
            await writer.drain()


async def answered(stream: Stream) -> Stream:
    stream[1].write(b"?")
    assert await stream[0].read(1) == b"?"
    return stream


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setenv("QUARTERDECK_FAULT_SOCKET", str(tmp_path / "faults"))
    (tmp_path / RELAY_HEADLESS).touch()
    api, port, clock = FakeApi(), free_port("127.0.0.1"), HandClock()
    backend = await asyncio.start_server(echo, BACKEND, port)
    endpoints = endpoint_slice((BACKEND, True), port=port)
    endpoints.metadata.name, endpoints.endpoints[0].hostname = "web-1", "web-0"
    api.put(service(ip=VIP, port=port))
    api.put(endpoints)
    proxy = UserspaceProxy(api, clock=SystemClock(), rand=SeededRand(1), report=lambda *_: None)
    names = DnsServer(ClusterNames(proxy), "127.0.0.1", port, synced=proxy.wait_synced, upstreams=list)
    faults = FaultServer(proxy, clock, names)
    for part in (faults, names, proxy):
        await part.start()
    await proxy.wait_serving()
    with ExitStack() as stack:
        yield Site(tmp_path, port, clock, stack)
    for part in (faults, names, proxy):
        await part.stop()
    backend.close()


async def test_a_refusal_resets_open_and_new_connections_of_only_its_caller(site: Site) -> None:
    hit, spared = await answered(await site.connect()), await answered(await site.connect(OTHER))
    await site.order("refusal", pods=ONLY_CART)
    with pytest.raises(ConnectionResetError):
        await hit[0].read()
    with pytest.raises(ConnectionError):
        await answered(await site.connect())
    await answered(spared)
    await answered(await site.connect(OTHER))
    assert await site.order("refusal", pods=ONLY_CART) == CallTally(opened=1, kept=1)
    await site.order("end")
    await answered(await site.connect())


async def test_later_calls_on_a_new_connection_are_counted(site: Site) -> None:
    """Regression: a worker that had just started seemed to make no calls."""
    await site.order("watch")
    stream = await answered(await site.connect())
    assert await site.order("watch") == CallTally(opened=1)
    site.clock.now_s += 1
    while (await site.order("watch")).sent < 3:
        await answered(stream)


async def test_a_fault_spares_other_services(site: Site) -> None:
    await site.order("refusal", service="default/db")
    await answered(await site.connect())


@pytest.mark.parametrize("is_open", [True, False])
async def test_a_silence_ends_with_its_lease_and_loses_nothing(site: Site, is_open: bool) -> None:
    kept = await answered(await site.connect())
    await site.order("silence")
    reader, writer = kept if is_open else await site.connect()
    writer.write(b"late")
    answer = asyncio.create_task(reader.readexactly(4))
    await site.silence_until(lambda seen: seen.waiting_s > LEASE_S)
    assert not answer.done()
    site.clock.now_s += LEASE_S
    assert await answer == b"late"


@pytest.mark.parametrize("is_open", [True, False])
async def test_a_silence_measures_when_the_caller_gives_up(site: Site, is_open: bool) -> None:
    kept = await answered(await site.connect())
    await site.order("silence")
    _, writer = kept if is_open else await site.connect()
    writer.write(b"?")
    assert not (await site.silence_until(lambda seen: seen.waiting_s >= 3)).gave_up_s
    writer.close()
    seen = await site.silence_until(lambda seen: seen.gave_up_s)
    assert (seen.gave_up_s >= 3, seen.waiting_s) == (True, 0)


async def test_a_delay_holds_the_answers_on_open_and_new_connections(site: Site) -> None:
    kept, now = await answered(await site.connect()), asyncio.get_running_loop().time
    await site.order("delay", delay_s=0.05)
    for stream in (kept, await site.connect()):
        began_s = now()
        await answered(stream)
        assert now() - began_s > 0.045


@pytest.mark.parametrize("seed", range(4))
async def test_overlapping_faults_keep_all_bytes_and_the_end_in_order(site: Site, seed: int) -> None:
    rand, (reader, writer) = random.Random(seed), await answered(await site.connect())
    writer.write(data := rand.randbytes(8_000_000))
    writer.write_eof()
    answer, active = asyncio.create_task(reader.read()), set[str]()
    while not answer.done():
        active ^= {name := rand.choice(["delay", "delay 2", "silence", "watch"])}
        await site.order(name.split()[0] if name in active else "end", name, delay_s=rand.choice([0.001, 0.02]))
    assert await answer == data


async def test_a_pod_on_the_network_of_the_host_is_known_by_its_process(site: Site) -> None:
    pods = [CallerPod("uid", "cart", CART, str(site.folder))]
    for group, hits in ((2**30, 0), (os.getpgid(0), 1)):
        write_json(site.folder / "container.json", {"pgid": group})
        site.clock.now_s += 4
        await site.order("watch", pods=pods)
        await site.order("dns", "2", pods=pods)
        await answered(await site.connect("127.0.0.1"))
        assert (await site.order("watch", pods=pods)).opened == hits
        assert await site.lookup("127.0.0.1") == [VIP] * (not hits)


async def test_a_pod_is_known_by_its_network_helper(site: Site) -> None:
    """Regression: with ``--hosts netns``, a fault for one caller missed pods with an image."""
    for pid, hits in ((2**30, 0), (os.getpid(), 1)):
        await site.order("watch", pods=(pods := [CallerPod("uid", "cart", "240.0.0.2", "", pid)]))
        await answered(await site.connect("127.0.0.1"))
        assert (await site.order("watch", pods=pods)).opened == hits


async def test_a_delay_ends_for_all_connections_although_a_caller_has_reset_one(site: Site) -> None:
    await site.order("delay", delay_s=600)
    (reader, writer), (_, gone) = await site.connect(OTHER), await site.connect()
    writer.write(b"?")
    gone.write(QUIT)
    for _ in range(10):  # enough turns of the loop for the server's end to arrive
        await site.order("delay", delay_s=600)
    await site.order("silence", "2", pods=ONLY_CART)
    gone.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    gone.close()
    await site.order("end")
    assert await reader.read(1) == b"?"


async def test_a_name_keeps_its_real_address_if_its_relay_cannot_listen(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(UserspaceProxy, "relay", AsyncMock(side_effect=OSError("the address is in use")))
    assert await site.lookup(CART, "web-0") == [BACKEND]


async def test_dns_fails_for_only_its_caller(site: Site) -> None:
    await site.order("dns", pods=ONLY_CART)
    assert (await site.lookup(CART), await site.lookup(OTHER)) == ([], [VIP])
    assert (await site.order("dns", pods=ONLY_CART)).opened == 1
    await site.order("end")
    assert await site.lookup(CART) == [VIP]


async def test_the_name_of_an_endpoint_leads_other_pods_through_a_relay(site: Site) -> None:
    assert await site.lookup(BACKEND, "web-0") == [BACKEND]
    (relay,) = await site.lookup(CART, "web-0")
    reader, _ = await answered(await site.connect(target=relay))
    await site.order("refusal")
    with pytest.raises(ConnectionResetError):
        await reader.read()


@pytest.mark.parametrize("line", [b"{", b"[]", b"{}", b'{"pods": [[1]]}', b'{"pods": null, "new": 1}'])
async def test_an_invalid_order_gets_no_answer(site: Site, line: bytes) -> None:
    assert await site.send(line) == b""
    await answered(await site.connect())


def test_a_pod_without_a_dns_server_loses_the_services_in_its_hosts_file(tmp_path: Path) -> None:
    layout, pod = Layout(tmp_path), Pod(metadata={"uid": "uid", "name": "cart", "namespace": "default"})
    layout.prepare()
    layout.make_pod("uid")
    names, pods = PodNames(layout, str, services=lambda: [service(ip=VIP)]), [(pod, CART)]
    names.make(pod, CART, ())
    names.hide_services(pods, ["uid"])
    names.follow(pods)
    assert names.hide_services(pods, ["uid"]) == []
    assert VIP not in (layout.etc("uid") / "hosts").read_text()
    assert names.hide_services(pods, ["uid"]) == ["uid"]
    names.hide_services(pods, [])
    assert VIP in (layout.etc("uid") / "hosts").read_text()


def test_hosts_files_follow_new_services_after_a_fault_has_hit_a_pod_that_lists_none(tmp_path: Path) -> None:
    layout, services = Layout(tmp_path), []
    layout.prepare()
    names = PodNames(layout, str, services=lambda: services)
    pods = [(Pod(metadata={"uid": one.lower()}, spec={"dnsPolicy": one}), CART) for one in ("ClusterFirst", "Default")]
    for pod, ip in pods:
        layout.make_pod(pod.metadata.uid)
        names.make(pod, ip, ())
    names.hide_services(pods, ["default"])
    names.hide_services(pods, [])
    services.append(service(ip=VIP))
    names.follow(pods)
    assert VIP in (layout.etc("clusterfirst") / "hosts").read_text()
