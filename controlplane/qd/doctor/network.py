"""Checks that a machine can reach the others, and that they and their pods can reach it."""

from __future__ import annotations

import errno
import re
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

import psutil

from controlplane.base.processes.options import split_address
from controlplane.network.kernel import STATE_FOLDER, MachineNetwork
from controlplane.qd.doctor.check import CheckReport, Defect, Host, MachineRole, install_command
from controlplane.qd.machine.requirements import HostFacts
from controlplane.qd.machine.routes import OVERLAP_ADVICE

__all__ = ["TCP_PORTS", "UDP_PORTS", "forwarding", "pod_network", "pod_range", "ports", "replicas"]

#: How many consecutive ports a machine has.
TCP_PORTS, UDP_PORTS = 6, 2
_CONNECT_S: Final = 2.0
_SYSCTL_FOLDERS: Final = ("etc/sysctl.d", "run/sysctl.d", "usr/lib/sysctl.d")
_FORWARD: Final = "net.ipv4.ip_forward"
_FORWARD_SETTING: Final = re.compile(r"^\s*-?net[./]ipv4[./]ip_forward\s*=\s*(\d)", re.MULTILINE)


def forwarding(role: MachineRole, host: Host) -> CheckReport:
    """Check that the machine can forward the packets of pods."""
    if not role.pods:
        return CheckReport("not needed: pods have loopback addresses")
    defects = [
        Defect(f"the program {program} is missing, which pods and Services need", install_command(package, host))
        for program, package in (("ip", "iproute2"), ("nft", "nftables"))
        if host.is_root and not host.which(program)
    ]
    is_on = host.read("/proc/sys/net/ipv4/ip_forward") == "1"
    if role.is_running and not is_on:
        what = f"{_FORWARD} is off, so pods cannot reach other machines"
        defects.append(Defect(what, f"sudo sysctl -w {_FORWARD}=1"))
    if file := _file_against_forwarding(host):
        what = f"{file} turns {_FORWARD} off whenever the settings are loaded again, which cuts off the pods"
        defects.append(Defect(what, f"sudo sed -i '/ip_forward/d' {file}"))
    return CheckReport(f"{_FORWARD} is {'on' if is_on else 'off; `qd server` and `qd join` turn it on'}", defects)


def _file_against_forwarding(host: Host) -> str:
    """Return the file with the last word on forwarding, if it turns forwarding off."""
    by_name = {file.name: file for folder in _SYSCTL_FOLDERS[::-1] for file in (host.files / folder).glob("*.conf")}
    files = [f"/{by_name[name].relative_to(host.files)}" for name in sorted(by_name)]
    values = [(f, value) for f in (*files, "/etc/sysctl.conf") for value in _FORWARD_SETTING.findall(host.read(f))]
    return values[-1][0] if values and values[-1][1] == "0" else ""


def pod_network(role: MachineRole, host: Host) -> CheckReport:
    """Show what the running machine's probes have found, such as a link that drops large packets."""
    if problem := MachineNetwork(role.folder / "node" / STATE_FOLDER).recorded_problem():
        return CheckReport.bad(problem, "qd status  # shows which other machines have the problem")
    return CheckReport("the probes of other nodes have found no problem")


def pod_range(role: MachineRole, host: Host) -> CheckReport:
    """Check that the machine has not gained a network in the range of the pods since it joined."""
    if taken := HostFacts.inspect().overlap(role.pods):
        return CheckReport.bad(f"this machine's network {taken} overlaps the pods' range {role.pods}", OVERLAP_ADVICE)
    return CheckReport(f"no other network of this machine uses {role.pods}")


# -- ports ------------------------------------------------------------------------------------------------------------


def ports(role: MachineRole, host: Host) -> CheckReport:
    """Check that the machine's ports are free before its start, and served afterwards."""
    span = f"{role.port} to {role.port + TCP_PORTS - 1}"
    if role.is_running:
        served = [*((0, 1, 2, 3) if role.replica else ()), *((4,) if role.node else ())]
        if silent := [str(role.port + offset) for offset in served if _why_closed(role.address, role.port + offset)]:
            what = f"this machine runs, but nothing answers at {role.address} on port {', '.join(silent)}"
            return CheckReport.bad(
                what, f"tail {role.folder}/log/*.log  # if its address has changed: qd server --address NEW"
            )
        return CheckReport(f"{span} are served")
    try:
        taken = _taken(role.address, role.port)
    except OSError as error:
        return CheckReport.bad(f"cannot listen at {role.address}: {error.strerror}", "qd server --address ADDRESS")
    if not taken:
        return CheckReport(f"{span} are free")
    free = next((port for port in range(role.port + 10, 65_500, 10)[:100] if not _taken(role.address, port)), "PORT")
    what = ", ".join(f"{protocol} port {port} is used by {_user_of(port)}" for protocol, port in taken)
    return CheckReport.bad(what, f"qd server --port {free}  # or the same with qd join; or stop that program")


def _taken(address: str, first: int) -> list[tuple[str, int]]:
    taken = []
    for protocol, kind, count in (("TCP", socket.SOCK_STREAM, TCP_PORTS), ("UDP", socket.SOCK_DGRAM, UDP_PORTS)):
        for port in range(first, first + count):
            with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, protocol == "TCP")
                try:
                    probe.bind((address, port))
                except OSError as error:
                    if error.errno != errno.EADDRINUSE:
                        raise
                    taken.append((protocol, port))
    return taken


def _user_of(port: int) -> str:
    with suppress(psutil.Error):  # the process has ended, or belongs to another user
        for one in psutil.net_connections():
            if one.laddr and one.laddr.port == port and one.pid:
                return f"{psutil.Process(one.pid).name()} (pid {one.pid})"
    return "another program"


def replicas(role: MachineRole, host: Host) -> CheckReport:
    """Check that this machine reaches the ports of the other replicas."""
    offsets = (-1, 0, 1, 2) if role.replica else (-1, 0, 1)  # the join server, clients, HTTP and peers
    defects = []
    for address, client in map(split_address, role.replicas):
        numbers = [client + offset for offset in offsets]
        with ThreadPoolExecutor(len(numbers)) as threads:
            errors = [*threads.map(_why_closed, [address] * len(numbers), numbers)]
        if closed := [str(port) for port, why in zip(numbers, errors, strict=True) if why]:
            what = f"cannot connect to port {', '.join(closed)} of {address}: {next(filter(None, errors))}"
            defects.append(
                Defect(what, f"qd doctor  # on {address}; if that finds nothing, check the firewalls between")
            )
    return CheckReport(f"{', '.join(role.replicas)} can be reached", defects)


def _why_closed(address: str, port: int) -> str:
    try:
        socket.create_connection((address, port), _CONNECT_S).close()
    except OSError as error:
        return error.strerror or str(error)
    return ""
