"""Chooses the checks for a machine, and runs them."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from controlplane.base.errors import ConfigError
from controlplane.qd.doctor import clock, firewall, network, system
from controlplane.qd.doctor.check import CheckReport, Host, MachineRole
from controlplane.qd.doctor.membership import membership
from controlplane.qd.machine.flags import merge_flags, remove_flags
from controlplane.qd.machine.routes import default_pods, is_loopback
from controlplane.qd.machine.running import COMMAND, processes_of
from controlplane.qd.machine.settings import PORT, MachineSettings, flag_value, own_address

__all__ = ["check_up", "role_of_machine", "warn_about_machine", "warnings"]

_Check = Callable[[MachineRole, Host], CheckReport]


def role_of_machine(folder: Path, options: Mapping[str, Any]) -> MachineRole:
    """Return the role of the machine in a folder. If there is none yet, return the role that ``qd server`` would give
    it with these options. Raises ConfigError."""
    machine = MachineSettings.load(folder)
    if machine is None:
        address = options.get("address") or own_address()
        pods = options.get("cluster_cidr") or default_pods(address)
        role = MachineRole(
            folder, node=options.get("node", True) and not options.get("kubelet"), port=options.get("port", PORT),
            pods=pods, planned_address=address,
        )  # fmt: skip
    else:
        role = MachineRole(
            folder, replica=machine.replica, node=machine.node and not machine.kubelet, address=machine.address,
            port=machine.port, pods=machine.cluster_cidr, replicas=machine.endpoints,
            is_running=processes_of(folder).pid(COMMAND) is not None, node_args=machine.node_args,
        )  # fmt: skip
    node_args = remove_flags(role.node_args, options.get("remove_node_args", ()))
    role = replace(role, node_args=merge_flags(node_args, options.get("node_args", ())))
    return replace(role, pods="") if is_loopback(role.pods) else role


def check_up(role: MachineRole, host: Host, *, is_starting: bool = False) -> Iterator[tuple[str, CheckReport]]:
    """Run the checks that apply to a machine. Yield the name and the result of each.

    Args:
        is_starting: leave out the checks whose problems the start solves or reports itself.
    """
    has_peers = not role.is_local and not is_loopback(role.address)
    has_joined = not role.is_local and not role.planned_address
    uses_cri = flag_value(role.node_args, "--runtime") == "cri"  # its CNI network may have a bridge of any name
    # With --reserve, the agent may create no group for all its pods.
    limits_pods = role.is_running and not is_starting and not uses_cri and not flag_value(role.node_args, "--reserve")
    checks: list[tuple[str, _Check, bool]] = [
        ("user namespaces", system.user_namespaces, role.node),
        ("uidmap", system.uidmap, role.node),
        ("tun device", system.tun_device, role.node and not uses_cri and not (host.is_root and role.pods)),
        ("control groups", system.control_groups if limits_pods else system.kernel_control_groups, role.node),
        ("open files", system.open_files, True),
        ("pod logs", system.pod_logs, role.node and (has_peers or uses_cri)),
        ("forwarding", network.forwarding, not role.is_local),
        ("firewall", firewall.rules, has_peers),
        ("ports", network.ports, not role.is_local and not is_starting),
        ("membership", membership, has_joined and not is_starting),
        ("replicas", network.replicas, bool(role.replicas) and not is_starting),
        ("pod range", network.pod_range, has_joined and bool(role.pods) and role.node and not uses_cri),
        ("pod network", network.pod_network, bool(role.pods) and role.is_running and not is_starting),
        ("clock", clock.wall_clock, True),
        ("certificates", clock.certificates, not is_starting),
        ("disk", system.disk, True),
    ]
    if is_starting:
        role = replace(role, is_running=False, replicas=())
    misleading: tuple[str, ...] = ()
    for name, check, applies in checks:
        if applies and name not in misleading:
            try:
                report = check(role, host)
                if check is membership and report.defects:
                    misleading = ("replicas", "certificates")  # they see only open ports and valid dates
                yield name, report
            except (ConfigError, OSError, ValueError, subprocess.TimeoutExpired) as error:
                yield (
                    name,
                    CheckReport.bad(f"the check has failed: {error}", "sudo qd doctor  # if it lacked permission"),
                )


def warnings(role: MachineRole, host: Host | None = None) -> Iterator[str]:
    """Yield a text for each defect of a machine that is about to start."""
    for name, checked in check_up(role, host or Host(), is_starting=True):
        for defect in checked.defects:
            yield f"warning: {name}: {defect.what}\n  to fix this: {defect.fix}"


def warn_about_machine(folder: Path, options: Mapping[str, Any], say: Callable[[str], None]) -> None:
    """Tell the warnings for a machine that ``qd server`` or ``qd join`` is about to start. Raises ConfigError."""
    for warning in warnings(role_of_machine(folder, options)):
        say(warning)
