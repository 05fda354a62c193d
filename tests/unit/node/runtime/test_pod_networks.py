"""Tests of the networks of pods that run as processes: ports, outgoing connections, restarts, adoption and removal."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import struct
import sys
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, PodSpec
from node.layout import Layout
from node.runtime import network_helper, pod_networks, procs
from node.runtime.base import ContainerRuntimeError, ContainerState
from node.runtime.pod_networks import PodNetworks, has_own_network
from node.runtime.procs import ProcessIdentity
from tests.unit.node.runtime.pod_networks_support import FIRST, SECOND, Host, echo, host, page, serves
from tests.waiting import eventually

__all__ = ["host"]
SERVER = "echo $0 > /index.html; exec busybox httpd -f -p {port} -h /"


def is_there(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


def network_of(pid: int) -> int:
    return os.stat(f"/proc/{pid}/ns/net").st_ino


async def test_two_pods_serve_the_same_port_each_at_its_address_only(host: Host) -> None:
    await host.run(FIRST, SERVER)
    await host.run(SECOND, SERVER)
    await serves(FIRST, host.port)
    await serves(SECOND, host.port)
    assert await page("127.0.0.1", host.port) == ""
    assert await page(FIRST, host.port + 1) == ""


async def test_what_listens_on_localhost_is_the_pods_own(host: Host) -> None:
    await host.run(FIRST, "busybox httpd -p 127.0.0.1:8081 -h /; " + SERVER)
    await serves(FIRST, host.port)
    assert await page(FIRST, 8081) == ""


async def test_a_pod_reaches_services_dns_and_other_pods_and_its_own_localhost(host: Host) -> None:
    async with echo("127.70.0.1") as service, echo("127.0.0.1") as local:
        said = await host.prints(FIRST, f"echo tcp | busybox nc 127.70.0.1 {service}")
        assert said == f"tcp {FIRST}\n"
        assert f"for {FIRST}\n" in await host.prints(FIRST, f"busybox tftp -g -r x 127.70.0.1 {service}")
        assert "refused" in await host.prints(FIRST, f"echo x | busybox nc 127.0.0.1 {local}")
        assert "refused" in await host.prints(FIRST, "echo x | busybox nc 127.70.0.1 1")
    await host.run(SECOND, SERVER)
    await serves(SECOND, host.port)
    assert await host.prints(FIRST, f"busybox wget -qO- http://{SECOND}:{{port}}/") == f"{SECOND}\n"


#: A datagram server that joins the pod's network, because the test's image has no such server.
DATAGRAM_SERVER = """
import socket, sys
from node.runtime.helper.namespaces import join_network
join_network(f"/proc/{sys.argv[1]}/ns/net")
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("0.0.0.0", 5399))
while True:
    data, client = server.recvfrom(100)
    server.sendto(data.upper(), client)
"""


def ask(client: socket.socket) -> bytes:
    """Repeat a datagram until an answer arrives."""
    for _ in range(300):
        try:
            client.send(b"question")
            return client.recv(100)
        except OSError:  # the port is not open yet
            time.sleep(0.02)
    return b""


async def test_datagrams_reach_a_pod_and_answers_come_back(host: Host) -> None:
    info = await host.run(FIRST, "sleep 300")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(0.2)
        client.connect((FIRST, 5399))
        for _ in range(2):  # the same client continues after a restart of the server
            server = await asyncio.create_subprocess_exec(sys.executable, "-c", DATAGRAM_SERVER, str(info.pid))
            try:
                assert await asyncio.to_thread(ask, client) == b"QUESTION"
            finally:
                server.kill()
                await server.wait()
            await eventually(lambda: not is_open(5399))


def is_open(port: int) -> bool:
    """Return whether a datagram port of the first pod is open on the host."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.bind((FIRST, port))
        except OSError:
            return True
        return False


async def test_commands_run_in_the_network_of_their_container(host: Host) -> None:
    info = await host.run(FIRST, SERVER)
    await serves(FIRST, host.port)
    done = await host.runtime.exec_sync(info.id, ["/bin/busybox", "wget", "-qO-", f"http://127.0.0.1:{host.port}/"], 60)
    assert (done.exit_code, done.output) == (0, f"{FIRST}\n")


async def test_a_network_ends_with_its_pod(host: Host) -> None:
    info = await host.run(FIRST, SERVER)
    await serves(FIRST, host.port)
    helper = host.helper(FIRST)
    await host.runtime.stop_container(info.id, 0)
    await host.runtime.remove_pod_sandbox(FIRST)
    assert not is_there(helper)
    assert await page(FIRST, host.port) == ""


async def test_a_pod_and_its_network_survive_the_agent(host: Host) -> None:
    info = await host.run(FIRST, SERVER)
    await serves(FIRST, host.port)
    helper = host.helper(FIRST)
    await host.runtime.close()
    assert await page(FIRST, host.port) == FIRST
    host.runtime = host.an_agent()
    await host.runtime.start()
    await host.runtime.stop_container(info.id, 0)
    # The helper of the old network may end at any time now, so the next container gets a new network.
    await host.run(FIRST, SERVER)
    await serves(FIRST, host.port)
    assert host.helper(FIRST) != helper
    assert not is_there(helper)


async def test_a_network_whose_process_was_killed_is_repaired(host: Host) -> None:
    await host.run(FIRST, SERVER)
    await serves(FIRST, host.port)
    helper = host.helper(FIRST)
    os.kill(helper, signal.SIGKILL)
    await eventually(lambda: host.helper(FIRST) != helper)
    await serves(FIRST, host.port)
    async with echo("127.70.0.1") as service:
        [info] = [one for one in host.runtime.list_containers() if one.state is ContainerState.RUNNING]
        argv = ["/bin/sh", "-c", f"echo tcp | busybox nc 127.70.0.1 {service}"]
        assert (await host.runtime.exec_sync(info.id, argv, 60)).output == f"tcp {FIRST}\n"


async def test_an_agent_repairs_a_network_that_ended_before_it_started(host: Host) -> None:
    await host.run(FIRST, SERVER)
    await serves(FIRST, host.port)
    await host.runtime.close()
    os.kill(host.helper(FIRST), signal.SIGKILL)
    host.runtime = host.an_agent()
    await host.runtime.start()
    await serves(FIRST, host.port)


async def test_without_an_agent_a_network_ends_after_its_last_program(host: Host) -> None:
    info = await host.run(FIRST, SERVER)
    helper = host.helper(FIRST)
    await host.runtime.close()
    os.kill(info.pid, signal.SIGKILL)
    await eventually(lambda: procs.identity_of(helper) is None)
    host.runtime = host.an_agent()
    await host.runtime.start()


async def test_one_event_says_which_port_is_not_reachable_yet(host: Host) -> None:
    why = f"port {host.port} of the pod is not reachable: Address already in use at {FIRST}"
    with socket.create_server((FIRST, host.port)):
        await host.run(FIRST, SERVER)
        await eventually(lambda: ("Warning", "NetworkProblem", why) in host.events)
    await serves(FIRST, host.port)
    assert [reason for _, reason, _ in host.events].count("NetworkProblem") == 1


async def test_a_pod_does_not_start_on_a_host_that_cannot_give_it_a_network(
    host: Host, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(pod_networks, "_HELPER", Path("/absent.py"))
    with pytest.raises(ContainerRuntimeError, match=r"cannot enforce spec\.hostNetwork: false.*its process has ended"):
        await host.run(FIRST, "sleep 300")
    assert "event=no-pod-networks" in caplog.text


async def test_a_pod_may_ask_for_the_network_of_the_host(host: Host) -> None:
    info = await host.run(FIRST, "sleep 300", host_network=True)
    assert network_of(info.pid) == network_of(os.getpid())


@pytest.mark.parametrize(
    ("images", "host_network", "own"),
    [(["app:1"], False, True), (["app:1"], True, False), (["app:1", "host"], False, False), ([], False, False)],
)
def test_pods_with_images_have_a_network_of_their_own(images: list[str], host_network: bool, own: bool) -> None:
    spec = PodSpec(containers=[Container(image=one) for one in images], hostNetwork=host_network)
    assert has_own_network(Pod(spec=spec)) is own


def test_a_rewritten_packet_has_the_right_checksums() -> None:
    before = socket.inet_aton("127.1.2.3") + socket.inet_aton("10.255.0.9") + b"\x00\x50\xff\xff"
    after = socket.inet_aton("192.0.0.8") + socket.inet_aton("127.0.200.1") + b"\x12\x34\x00\x01"

    def packet(ends: bytes) -> bytes:
        header = ends[8:] + bytes(8) + b"\x50\x10" + bytes(6) + b"odd data!"
        checksum = 0xFFFF - network_helper.folded_sum(ends[:8] + b"\x00\x06" + len(header).to_bytes(2, "big") + header)
        segment = header[:16] + checksum.to_bytes(2, "big") + header[18:]
        return network_helper.ip_packet(6, ends[:4], ends[4:8], segment)

    changed = bytearray(packet(before))
    network_helper.Rewrite(before, after).apply(changed)
    assert bytes(changed) == packet(after)


async def test_a_container_joins_the_network_of_its_pod_even_if_that_had_ended(host: Host) -> None:
    """A pull can take minutes, and the helper can be killed meanwhile."""
    created = await host.create(FIRST, "sleep 300")
    helper = host.helper(FIRST)
    os.kill(helper, signal.SIGKILL)
    await eventually(lambda: not is_there(helper))
    info = await host.runtime.start_container(created)
    assert network_of(info.pid) != network_of(os.getpid())


async def test_an_agent_joins_no_network_of_a_program_that_ended_before_it_started(
    host: Host, caplog: pytest.LogCaptureFixture
) -> None:
    """Another process may have the program's PID now, for example after a reboot."""
    info = await host.run(FIRST, "sleep 300")
    helper = host.helper(FIRST)
    await host.runtime.close()
    for pid in (helper, info.pid):
        os.kill(pid, signal.SIGKILL)
    await asyncio.to_thread(os.waitpid, helper, 0)
    await eventually(lambda: procs.identity_of(info.pid) is None)
    host.runtime = host.an_agent()
    await host.runtime.start()
    assert "event=pod-network-ended" not in caplog.text


async def test_a_network_is_not_that_of_another_process_with_the_same_number(host: Host) -> None:
    info = await host.run(FIRST, "sleep 300")
    networks = PodNetworks(host.layout, lambda uid: ProcessIdentity(info.pid, 1, procs.boot_id()))
    with pytest.raises(ContainerRuntimeError, match="has ended"):
        await networks.make(SECOND, SECOND, host.kind)
    await networks.close()


async def test_a_pod_that_ends_during_a_repair_leaves_no_network(host: Host) -> None:
    networks = PodNetworks(host.layout, lambda uid: None)
    host.layout.make_pod(FIRST)
    making = asyncio.create_task(networks.make(FIRST, FIRST, host.kind))
    await asyncio.sleep(0)
    await networks.remove(FIRST)
    await making
    assert not is_there(host.helper(FIRST))


async def test_a_trial_without_an_answer_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "silent.py").write_text("import time; time.sleep(600)")
    monkeypatch.setattr(pod_networks, "_HELPER", tmp_path / "silent.py")
    monkeypatch.setattr(pod_networks, "_START_S", 0.01)
    assert "no answer" in await PodNetworks(Layout(tmp_path), lambda uid: None).check("mount")
    assert "event=no-pod-networks" in caplog.text


async def test_a_failed_trial_is_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After one slow trial, the node refused all pods with images until its agent restarted."""
    helper = tmp_path / "helper.py"
    helper.write_text("")
    monkeypatch.setattr(pod_networks, "_HELPER", helper)
    networks = PodNetworks(Layout(tmp_path), lambda uid: None)
    assert await networks.check("mount")
    helper.write_text("import os, sys, time; os.write(int(sys.argv[3]), b'1\\n'); time.sleep(600)")
    assert await networks.check("mount") == networks.why_none == ""


class Device:
    """A pair of sockets that replaces a TUN device, and a server of the host."""

    def __init__(self, opened: ExitStack) -> None:
        self._pod, ours = map(opened.enter_context, socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM))
        self._server, relay = (opened.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2))
        for one in (self._pod, ours, relay):
            one.setblocking(False)
        self.from_pod = network_helper._FromPod(ours.fileno(), "127.0.0.1", relay)
        self.from_pod.start()
        opened.callback(asyncio.get_running_loop().remove_reader, ours.fileno())
        opened.callback(self.accept)

    def accept(self) -> None:
        """Remove all waiting connections, as if the relay had accepted them."""
        for upstream, _ in self.from_pod._waiting.values():
            upstream.close()
        self.from_pod._waiting.clear()

    async def connect(self, port: int, sequence: int) -> int:
        """Send the first packet of a connection from ``port``. Return the port that replaces it."""
        target = int(self._server.getsockname()[1])
        segment = struct.pack("!HHIIBBHHH", port, target, sequence, 0, 5 << 4, 2, 1024, 0, 0)
        local = socket.inet_aton("127.0.0.1")
        self._pod.send(network_helper.ip_packet(6, local, local, segment))
        packet = await asyncio.get_running_loop().sock_recv(self._pod, 100)
        return int.from_bytes(packet[20:22], "big")


@pytest.fixture
async def device() -> AsyncIterator[Device]:
    with ExitStack() as opened:
        yield Device(opened)


async def test_a_repeated_first_packet_belongs_to_the_same_connection(device: Device) -> None:
    """The kernel repeats the packet after a second, and a busy machine can take longer for the answer."""
    first = await device.connect(1000, 7)
    assert await device.connect(1000, 7) == first
    assert await device.connect(1000, 8) != first


async def test_a_lasting_connection_survives_65535_others(device: Device) -> None:
    lasting = await device.connect(1000, 7)
    device.accept()
    device.from_pod._port = lasting - 1
    assert await device.connect(1001, 7) != lasting


async def test_a_datagram_port_may_get_the_descriptor_of_a_closed_port() -> None:
    asked = asyncio.Event()

    def inside(_kind: int) -> socket.socket:
        asked.set()
        raise OSError

    to_pod = network_helper._ToPod("127.0.0.1", inside, print)
    with socket.create_server(("127.0.0.1", 0)) as free:
        number = int(free.getsockname()[1])
    to_pod.follow({(socket.SOCK_STREAM, number)})
    await asyncio.sleep(0.01)
    to_pod.follow({(socket.SOCK_DGRAM, number)})
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.sendto(b"question", ("127.0.0.1", number))
        async with asyncio.timeout(60):
            await asked.wait()
    to_pod.follow(set())


async def test_a_connection_lasts_until_a_slow_reader_has_read_everything() -> None:
    """The helper carries the packets of a closed connection only for one minute."""
    loop, size = asyncio.get_running_loop(), 1_000_000
    with ExitStack() as opened:
        listener = opened.enter_context(socket.create_server(("127.0.0.1", 0)))
        pairs = [(socket.create_connection(listener.getsockname()), listener.accept()[0]) for _ in range(2)]
        for one in (one for pair in pairs for one in pair):
            opened.enter_context(one).setblocking(False)
        (client, inner), (server, outer) = pairs
        relay = asyncio.create_task(network_helper.relay_connection(inner, outer))
        client.shutdown(socket.SHUT_WR)
        await loop.sock_sendall(server, bytes(size))
        server.close()
        done, _ = await asyncio.wait([relay], timeout=0.3)
        assert not done
        while data := await loop.sock_recv(client, size):
            size -= len(data)
        await relay
    assert size == 0


async def test_the_containers_and_commands_of_a_pod_share_its_sysctls(host: Host) -> None:
    host.sysctls = {"net.ipv4.tcp_fin_timeout": "17", "kernel/shmmni": "1234"}
    script = "cat /proc/sys/net/ipv4/tcp_fin_timeout; busybox readlink /proc/self/ns/ipc"
    info = await host.run(FIRST, "sleep 300")
    own_ipc = os.readlink(f"/proc/{info.pid}/ns/ipc")
    assert own_ipc != os.readlink("/proc/self/ns/ipc")
    done = await host.runtime.exec_sync(info.id, ["sh", "-c", script], 60)
    assert done.output == await host.prints(FIRST, script) == f"17\n{own_ipc}\n"
    if host.kind == "mount":  # in a user namespace, older kernels refuse this sysctl
        assert await host.prints(FIRST, "cat /proc/sys/kernel/shmmni") == "1234\n"


async def test_a_pod_does_not_start_without_a_sysctl_of_its_network(host: Host) -> None:
    host.sysctls = {"net.ipv4.missing": "1"}
    with pytest.raises(ContainerRuntimeError, match=r"cannot set the sysctl net\.ipv4\.missing: No such file"):
        await host.run(FIRST, "sleep 300")


@pytest.mark.parametrize("name", ["vm.swappiness", "kernel.hostname", "net./../kernel/hostname", "net", "kernel.shm/x"])
def test_sysctls_of_the_whole_machine_do_not_belong_to_a_pod(name: str) -> None:
    assert network_helper.sysctl_path(name) == ""
