"""Gives pods that run as processes a network that the kernel routes. This needs root and the program ``ip``.

Each pod has a network namespace, and a pair of veth interfaces connects it to the machine. So the pod sends from its
own address, and all its packets pass the machine's filter for NetworkPolicies. No process carries them.

The node's whole range is local to the machine, for pods of releases before 0.5.0, which bind their address there. The
route to a pod is therefore in the table ``local``, where it wins as the longer prefix. As with ``network_helper``, only
127.0.0.0/16 is the pod's own loopback network, because the node's DNS server has another loopback address.

A namespace lasts while the agent holds it open, or a process is in it. Then the kernel removes the interfaces and the
route. The next agent finds the namespace through a process of the pod.
"""

from __future__ import annotations

import asyncio
import ctypes
import errno
import logging
import os
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address
from pathlib import Path
from typing import Final

from controlplane.base.event_loop.cancellation import shielded
from controlplane.network.commands import NetworkError, run_command
from controlplane.network.plan import POD_LINKS
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.layout import Layout
from node.runtime.base import NO_SANDBOX, NOT_ENFORCED, ContainerRuntimeError, SandboxConfig
from node.runtime.network_helper import set_sysctls
from node.runtime.pod_networks import open_network
from node.runtime.pod_sockets import THIS_NETWORK, in_new_thread
from node.runtime.procs import ProcessIdentity

__all__ = ["RoutedNetworks", "Routing"]

log = logging.getLogger("quarterdeck.runtime")

_NEWNET: Final = 0x40000000
_SETTINGS: Final = Path("/proc/sys/net")
_GROUP_MAX: Final = 2**31 - 1


@dataclass(frozen=True, slots=True)
class Routing:
    """The settings of new networks.

    Attributes:
        gateway: the node's address for its pods.
        mtu: the size of their largest packet.
        isolate: applies the NetworkPolicies to a pod with this address, and returns why it may not start yet.
    """

    gateway: IPv4Address
    mtu: int
    isolate: Callable[[Pod, str], Awaitable[str]] | None = None


class RoutedNetworks:
    """The routed pod networks of one node.

    Args:
        find_program: returns a running process of a pod, with or without an image; None: there is none.
        routing: returns the settings for new networks; None: new pods get no routed network.
    """

    def __init__(
        self,
        layout: Layout,
        find_program: Callable[[str], ProcessIdentity | None],
        routing: Callable[[], Routing | None],
    ) -> None:
        self._layout = layout
        self._find_program = find_program
        self._routing = routing
        #: The descriptor of each pod's namespace.
        self._namespaces: dict[str, int] = {}
        #: The pods whose new network still waits for the NetworkPolicies.
        self._unfiltered: set[str] = set()
        #: The pods that an earlier agent has started in another network.
        self._elsewhere: set[str] = set()
        self._trial: asyncio.Future[bool] | None = None

    def adopt(self) -> None:
        """Find the networks of earlier agents in which programs run. Forget the others."""
        for uid in self._layout.pod_uids():
            record = self._layout.routed_network(uid)
            if not record.exists():
                continue
            # After a downgrade, a release before 0.5.0 may have restarted the pod's containers in another network.
            program = None if self._layout.pod_network(uid).exists() else self._find_program(uid)
            try:
                namespace = open_network(program) if program is not None else None
            except FileNotFoundError, ProcessLookupError:  # the program has just ended
                namespace = None
            if namespace is not None and not os.path.samestat(os.fstat(namespace), os.stat(THIS_NETWORK)):
                self._namespaces[uid] = namespace
                continue
            if namespace is not None:
                os.close(namespace)
            record.unlink()

    async def make(self, config: SandboxConfig) -> bool:
        """Create the network of a pod if it gets one. Return whether the pod has a routed network. A pod whose
        programs already run in another network stays there, also when they restart.

        Raises:
            ContainerRuntimeError: the network cannot be created now, or the pod's NetworkPolicies are not applied yet.
        """
        uid, routing = config.uid, self._routing()
        if uid not in self._namespaces:
            if routing is None or config.pod.spec.hostNetwork or config.ip.startswith("127."):
                return False
            if self._find_program(uid) or self._layout.pod_network(uid).exists():
                self._elsewhere.add(uid)
            if uid in self._elsewhere or not await self._works():
                return False
            self._unfiltered.add(uid)
            await self._add(config, routing)
        isolate = routing.isolate if routing is not None and uid in self._unfiltered else None
        if isolate is not None and (why := await isolate(config.pod, config.ip)):
            raise ContainerRuntimeError(NOT_ENFORCED, why)
        self._unfiltered.discard(uid)
        return True

    def path(self, uid: str) -> str:
        """Return the file of the pod's network namespace, which a process can join. Empty if the pod has no routed
        network."""
        return _file_of(self._namespaces[uid]) if uid in self._namespaces else ""

    def remove(self, uid: str) -> None:
        """Remove the network of a pod whose programs have ended."""
        self._unfiltered.discard(uid)
        self._elsewhere.discard(uid)
        if uid in self._namespaces:
            os.close(self._namespaces.pop(uid))

    def close(self) -> None:
        """Remove all networks without running programs. The next agent takes over the other networks."""
        for uid in list(self._namespaces):
            self.remove(uid)

    async def _works(self) -> bool:
        if self._trial is None:
            self._trial = in_new_thread(_supports_veth)
        return await shielded(self._trial)

    async def _add(self, config: SandboxConfig, routing: Routing) -> None:
        sysctls = {one.name: one.value for one in config.pod.spec.securityContext.sysctls}
        creation = in_new_thread(lambda: self._create(config.uid, IPv4Address(config.ip), routing, sysctls))
        try:
            await shielded(creation)
        except (NetworkError, OSError) as error:
            raise ContainerRuntimeError(NO_SANDBOX, f"network of the pod: {error}") from error
        finally:  # after a cancellation, `remove` must find the network
            await asyncio.wait([creation])

    def _create(self, uid: str, address: IPv4Address, routing: Routing, sysctls: Mapping[str, str]) -> None:
        """Create a network. The calling thread stays in it. Raises NetworkError, OSError."""
        machine = os.open(THIS_NETWORK, os.O_RDONLY)
        namespace = -1
        try:
            _call("unshare", _NEWNET)
            namespace = os.open(THIS_NETWORK, os.O_RDONLY)
            _call("setns", machine, _NEWNET)
            _connect(namespace, address, routing)
            _call("setns", namespace, _NEWNET)
            _configure(address, routing)
            set_sysctls(sysctls)
            self._layout.routed_network(uid).touch()
            self._namespaces[uid] = namespace
        except BaseException:
            if namespace >= 0:
                os.close(namespace)
            raise
        finally:
            os.close(machine)


def _call(function: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments) < 0:
        number = ctypes.get_errno() or errno.EINVAL
        raise OSError(number, os.strerror(number), function)


def _file_of(namespace: int) -> str:
    return f"/proc/{os.getpid()}/fd/{namespace}"


def _ip(*commands: str) -> None:
    """Run commands in the network of the calling thread. Raises NetworkError."""
    run_command("ip", "-batch", "-", text="".join(f"{command}\n" for command in commands))


def _supports_veth() -> bool:
    try:
        _call("unshare", _NEWNET)
        _ip("link add one type veth peer name other")
        (_SETTINGS / "ipv4/conf/one/route_localnet").write_text("1")  # many containers have a read-only /proc/sys
    except (NetworkError, OSError) as error:
        log.warning("event=no-routed-networks why=%r: pods send from the address of their machine", str(error))
        return False
    return True


def _connect(namespace: int, address: IPv4Address, routing: Routing) -> None:
    """Create the interfaces of a pod, and the machine's route to it."""
    link, mtu = f"{POD_LINKS}{address.packed.hex()}", routing.mtu
    with suppress(NetworkError):  # the kernel removes the interface of an ended pod after a delay
        _ip(f"link delete {link}")
    # udev replaces a random hardware address, and the pod would keep the first one in its cache.
    own, theirs = ((prefix + address.packed).hex(":") for prefix in (b"\x02\x72", b"\x02\x73"))
    peer = f"peer name eth0 address {theirs} mtu {mtu} netns {_file_of(namespace)}"
    _ip(
        f"link add {link} address {own} mtu {mtu} type veth {peer}",
        f"address add {routing.gateway}/32 dev {link}",
        f"link set {link} up",
        f"route replace {address}/32 dev {link} src {routing.gateway} table local",
    )
    (_SETTINGS / "ipv4/conf" / link / "route_localnet").write_text("1")
    with suppress(FileNotFoundError):  # the kernel may lack IPv6; with it, a pod could announce itself as a router
        (_SETTINGS / "ipv6/conf" / link / "disable_ipv6").write_text("1")


def _configure(address: IPv4Address, routing: Routing) -> None:
    """Set up the network of a pod, in which the calling thread is."""
    _ip(
        "link set lo up",
        "address delete 127.0.0.1/8 dev lo",
        "address add 127.0.0.1/16 dev lo",
        f"address add {address}/32 dev eth0",
        "link set eth0 up",
        f"route add {routing.gateway}/32 dev eth0",
        f"route add default via {routing.gateway} dev eth0",
    )
    (_SETTINGS / "ipv4/conf/eth0/route_localnet").write_text("1")
    # As in containerd, every user may open low ports and send pings.
    (_SETTINGS / "ipv4/ip_unprivileged_port_start").write_text("0")
    (_SETTINGS / "ipv4/ping_group_range").write_text(f"0 {_last_group()}")


def _last_group() -> int:
    """Return the last of the group IDs that begin with 0. In a user namespace, as of LXC, the kernel refuses others."""
    ranges = (line.split() for line in Path("/proc/self/gid_map").read_text().splitlines())
    return min(next((int(count) for first, _, count in ranges if first == "0"), 1) - 1, _GROUP_MAX)
