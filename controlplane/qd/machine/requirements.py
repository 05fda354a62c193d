"""Checks whether this machine can follow the settings of a cluster, before it creates or joins one."""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network
from typing import Final, Self

import psutil

from controlplane.base.errors import ConfigError
from controlplane.network.commands import NetworkError, run_command
from controlplane.qd.machine.cluster_settings import NFTABLES
from controlplane.qd.machine.routes import OVERLAP_ADVICE, is_loopback, may_configure_network
from controlplane.qd.machine.settings import MachineSettings, flag_value

__all__ = ["HostFacts", "check_machine", "check_pod_range"]

#: Rules that the kernel accepts only if it can translate addresses. They are checked, and never loaded.
_PROBE: Final = "table ip quarterdeck_probe { chain out { type nat hook output priority -100; }; }"


@dataclass(frozen=True, slots=True)
class HostFacts:
    """The properties of a machine that decide which settings it can follow.

    Attributes:
        root: whether this program runs as root, and not in a container without privileges.
        no_nftables: why nftables cannot be used. Empty if it can.
        networks: the networks of the machine's interfaces, without loopback and those of pods.
    """

    root: bool
    no_nftables: str = ""
    networks: Sequence[IPv4Network] = ()

    @classmethod
    def inspect(cls) -> Self:
        """Return the properties of this machine. Nothing is changed."""
        networks = [
            IPv4Network(f"{one.address}/{one.netmask}", strict=False)
            for device, addresses in psutil.net_if_addrs().items()
            for one in addresses
            if device != "lo" and not device.startswith("qd") and one.family == socket.AF_INET and one.netmask
        ]
        return cls(may_configure_network(), _why_no_nftables(), networks)

    def overlap(self, cidr: str) -> IPv4Network | None:
        """Return a network of this machine that overlaps the range. Raises ConfigError if the range is invalid."""
        try:
            wanted = IPv4Network(cidr)
        except ValueError as error:
            raise ConfigError(f"range {cidr!r}: {error}; must be an IPv4 network such as 10.43.0.0/16") from error
        return next((network for network in self.networks if network.overlaps(wanted)), None)


def check_machine(machine: MachineSettings, host: HostFacts) -> None:
    """Raise ConfigError if the machine cannot follow its cluster's settings. The message says why."""
    if not machine.node:
        return
    if not host.root and not is_loopback(machine.cluster_cidr):
        raise ConfigError(
            f"pods of this cluster have addresses in {machine.cluster_cidr}, which only root can configure: run this "
            "as root, or add --no-node. A container needs --privileged"
        )
    if machine.kubelet and (on_loopback := [*filter(is_loopback, (machine.cluster_cidr, machine.service_cidr))]):
        raise ConfigError(
            f"a kubelet's containers cannot reach this cluster's range {on_loopback[0]}: create the cluster as root "
            "with nftables, or with a --cluster-cidr and a --service-cidr outside 127.0.0.0/8"
        )
    if machine.cluster.proxy_mode != NFTABLES and not machine.kubelet:
        return
    if host.no_nftables:
        raise ConfigError(f"this cluster serves Services with nftables, but {host.no_nftables}")
    if (mode := flag_value(machine.node_args, "--proxy-mode")) not in (None, NFTABLES):
        raise ConfigError(f"this cluster serves Services with nftables: remove --proxy-mode={mode} from --node-arg")
    if network := host.overlap(machine.service_cidr):
        raise ConfigError(
            f"the cluster's Services have addresses in {machine.service_cidr}, which overlaps this machine's network "
            f"{network}: move that network, or create the cluster with another --service-cidr"
        )


def check_pod_range(machine: MachineSettings, host: HostFacts) -> None:
    """Raise ConfigError if the route to the pods would hide a network of a machine that joins."""
    if machine.cluster_cidr and (network := host.overlap(machine.cluster_cidr)):
        raise ConfigError(
            f"the cluster's pods have addresses in {machine.cluster_cidr}, which overlaps this machine's network "
            f"{network}: {OVERLAP_ADVICE}"
        )


def _why_no_nftables() -> str:
    if os.geteuid() != 0:
        return "only root can use nftables: run this as root"
    if shutil.which("nft") is None:
        return "the program nft is missing: install the package nftables"
    try:
        run_command("nft", "--check", _PROBE)
    except NetworkError as error:
        return f"checking a rule failed: {error}"
    return ""
