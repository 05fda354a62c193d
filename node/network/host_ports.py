"""Serves ``hostPort``: forwards ports of this machine to pods of this node.

A port is forwarded while a container of the pod runs. If pods share the machine's network, forwarding starts only when
the pod listens on its container port. A program that binds all addresses of the machine must find the port free, and
then needs no forwarding.

If a port cannot be opened, the pod gets an event, and the agent tries again later.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.host.low_ports import on_host
from controlplane.network.policy_gate import NO_POLICIES, PolicyGate
from controlplane.pb.k8s.core_v1_pb2 import ContainerPort, Pod, PodStatus
from node.proxy.balancer import Balancer
from node.proxy.tcp import TcpFrontend
from node.proxy.udp import UdpFrontend
from node.rules.restart import is_sidecar

__all__ = ["HostPorts", "taken_port"]

log = logging.getLogger("quarterdeck.proxy")

_LOOK_S: Final = 0.25
_RETRY_S: Final = 5.0
#: No pod binds this particular address. If it is in use, some process has bound all addresses.
_ANY: Final = "127.254.254.254"

_Report = Callable[[Pod, str, str], None]


class HostPorts:
    """The host ports of this node's pods.

    Args:
        host_ip: the address for ports that do not specify one.
        shared_ip: an address that several nodes of this machine share; empty: none. Such ports are also opened there if
            they are free.
        own_network: the container runtime gives pods their own network.
        is_routed: returns whether the pod with this UID has its own network although it runs as processes.
        report: is called with (pod, reason, message) when a port cannot be opened.
    """

    def __init__(
        self,
        host_ip: str,
        *,
        clock: Clock,
        report: _Report,
        own_network: bool = False,
        shared_ip: str = "",
        is_routed: Callable[[str], bool] = lambda _uid: False,
        gate: PolicyGate = NO_POLICIES,
    ) -> None:
        self._gate = gate
        self._is_routed = is_routed
        self._shared_ip = shared_ip if shared_ip != host_ip else ""
        self._host_ip = host_ip
        self._own_network = own_network
        self._clock = clock
        self._report = report
        self._tasks: dict[str, list[asyncio.Task[None]]] = {}

    def follow(self, pod: Pod, status: PodStatus) -> None:
        """Open or close the ports of a pod after a change of its status."""
        uid = pod.metadata.uid
        sidecars = [container for container in pod.spec.initContainers if is_sidecar(container)]
        names = {container.name for container in sidecars}
        lasting = [*status.containerStatuses, *(one for one in status.initContainerStatuses if one.name in names)]
        if not any(container.state.HasField("running") for container in lasting):
            self.forget(uid)
        elif uid not in self._tasks and not pod.spec.hostNetwork:
            containers = (*sidecars, *pod.spec.containers)
            ports = [port for container in containers for port in container.ports if port.hostPort]
            loop = asyncio.get_running_loop()
            self._tasks[uid] = [
                loop.create_task(self._serve(pod, status.podIP, port, ip, report))
                for port in ports
                for ip, report in self._addresses(port)
            ]

    def forget(self, uid: str) -> None:
        """Close the ports of a pod that has ended."""
        for task in self._tasks.pop(uid, ()):
            task.cancel()

    async def stop(self) -> None:
        """Close all ports."""
        tasks = [task for tasks in self._tasks.values() for task in tasks]
        for uid in list(self._tasks):
            self.forget(uid)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _addresses(self, port: ContainerPort) -> Iterator[tuple[str, _Report]]:
        """Yield the addresses of a port, each with the function that reports failures."""
        if port.hostIP not in ("", "0.0.0.0"):
            yield port.hostIP, self._report
            return
        yield self._host_ip, self._report
        if self._shared_ip:  # a pod of another node may have the port there, which is not a failure
            yield self._shared_ip, lambda _pod, _reason, why: log.debug("event=shared-host-port why=%s", why)

    async def _serve(self, pod: Pod, pod_ip: str, port: ContainerPort, ip: str, report: _Report) -> None:
        kind, frontend_of = (
            (socket.SOCK_DGRAM, UdpFrontend) if port.protocol == "UDP" else (socket.SOCK_STREAM, TcpFrontend)
        )
        if port.protocol == "SCTP":
            report(
                pod,
                "HostPortFailed",
                f"hostPort {port.hostPort} cannot be opened, because the protocol SCTP is not supported",
            )
            return
        own_network = self._own_network or self._is_routed(pod.metadata.uid)
        while not (own_network or _is_bound(kind, pod_ip, port.containerPort)):
            await self._clock.sleep(_LOOK_S)
        balancer = Balancer()
        balancer.update(((pod_ip, port.containerPort),), 0)
        said = ""
        while True:
            frontend = frontend_of(ip, port.hostPort, balancer, self._clock, shared=False, gate=self._gate)
            try:
                await frontend.start()
                break
            except OSError as error:
                is_pods = not own_network and port.hostPort == port.containerPort
                if is_pods and _is_bound(kind, _ANY, port.hostPort):
                    log.info("event=host-port-of-its-own pod=%s port=%d", pod.metadata.uid, port.hostPort)
                    return
                why = f"hostPort {port.hostPort} cannot be opened on {ip}: {error.strerror or error}"
            if why != said:
                report(pod, "HostPortFailed", why)
                said = why
            await self._clock.sleep(_RETRY_S)
        try:
            await asyncio.Event().wait()
        finally:
            with keep_cancellation():
                await frontend.stop()


def taken_port(pod: Pod, others: Iterable[Pod]) -> int:
    """Return the first host port of a pod that another pod already uses. Return 0 if there is none. Ports with
    different addresses or protocols do not conflict."""
    taken = [port for other in others for port in _host_ports(other)]
    for ip, protocol, number in _host_ports(pod):
        for its_ip, *rest in taken:
            if rest == [protocol, number] and (ip == its_ip or "" in (ip, its_ip)):
                return number
    return 0


def _host_ports(pod: Pod) -> Iterator[tuple[str, str, int]]:
    """Yield the address, protocol and number of each host port of a pod. An empty address means all addresses."""
    sidecars = (container for container in pod.spec.initContainers if is_sidecar(container))
    for container in (*sidecars, *pod.spec.containers):
        for port in container.ports:
            if number := port.hostPort or (port.containerPort if pod.spec.hostNetwork else 0):
                yield port.hostIP if port.hostIP != "0.0.0.0" else "", port.protocol or "TCP", number


def _is_bound(kind: socket.SocketKind, ip: str, port: int) -> bool:
    """Return whether a program has bound a port at this address or at all addresses."""
    with socket.socket(socket.AF_INET, kind) as probe:
        # Without this option, closed connections that linger would look like a program.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, kind is socket.SOCK_STREAM)
        try:
            probe.bind(on_host(ip, port))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
    return False
