"""Applies a network plan to this machine, and removes it again. This needs root and the programs ``ip``, ``bridge`` and
``nft``. All functions block.

The kernel keeps the settings when the process ends, so traffic continues while an agent restarts. Applying a plan
changes only what differs. Routes carry their own protocol number, by which the next process finds them.
"""

from __future__ import annotations

import json
import logging
import re
import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path
from typing import Any, Final

from controlplane.base.files.atomic_files import replace_file
from controlplane.network.commands import NetworkError, load_rules, run_command
from controlplane.network.drift import TableGuard
from controlplane.network.firewall import Firewall
from controlplane.network.plan import (
    BRIDGE,
    FILTER_TABLE,
    POD_LINKS,
    TUNNEL,
    TUNNEL_PORT,
    NetworkPeer,
    NetworkPlan,
    Route,
    Uplink,
    cni_config,
    filter_rules,
    mac_of,
    routes_of,
)

__all__ = ["CNI_FOLDER", "STATE_FOLDER", "MachineNetwork", "NetworkError"]

log = logging.getLogger("quarterdeck.network")

#: The name of the folder of :class:`MachineNetwork` within the state directory of an agent.
STATE_FOLDER: Final = "network"
CNI_FOLDER: Final = Path("/etc/cni/net.d")
#: Runtimes use the first file in alphabetical order. The files of Calico, Cilium and flannel come before this one.
_CNI_FILE: Final = "10-quarterdeck.conflist"
_CNI_SUFFIXES: Final = (".conf", ".conflist", ".json")
#: No routing daemon has registered this number.
_PROTOCOL: Final = "113"
_VXLAN_ID: Final = 7409
_FORWARDING: Final = "/proc/sys/net/ipv4/ip_forward"
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


class MachineNetwork:
    """The network settings of this machine.

    Args:
        folder: for the records that :meth:`remove` needs, and for the addresses of containers.
        cni_folder: the folder in which the container runtime looks for its network.
        enter: a prefix for commands. Tests use it to configure another network namespace.
    """

    def __init__(self, folder: Path, *, cni_folder: Path = CNI_FOLDER, enter: Sequence[str] = ()) -> None:
        self._folder = folder.absolute()
        self._cni_file = cni_folder.absolute() / _CNI_FILE
        self._enter = enter
        self._firewall = Firewall(enter)
        #: Contains the boot id if forwarding was off in that boot until this class turned it on.
        self._forwarding_record = self._folder / "enabled-forwarding"
        #: A link to the CNI file that this class has written.
        self._cni_record = self._folder / "cni"
        self._problem_record = self._folder / "problem"
        self._filter, self._iptables = TableGuard(FILTER_TABLE, ["machines"]), TableGuard("filter")
        #: The table and the destination of each route that the last plan has needed.
        self._routes: set[tuple[str, str]] = set()
        self._forwards = self._has_covering_route = False

    def uplink(self, host: str) -> Uplink:
        """Return the interface that has this address or host name. Raises NetworkError."""
        try:
            addresses = {info[4][0] for info in socket.getaddrinfo(host, None, socket.AF_INET)}
        except OSError as error:
            raise NetworkError(f"{host} has no IPv4 address, which the pod network needs: {error.strerror}") from error
        for link in self._list("ip", "-4", "address"):
            for one in link.get("addr_info", ()):
                if one.get("local") in addresses:
                    return Uplink(link["ifname"], IPv4Interface((one["local"], one["prefixlen"])), link["mtu"])
        raise NetworkError(f"no network interface of this machine has the address {host}")

    def apply(self, plan: NetworkPlan) -> list[str]:
        """Apply as much of the plan as possible. Return a message for each part that does not work."""
        problems, is_node = [], plan.services is not None or plan.containers
        if plan.containers and (other := self._other_cni()):
            yield_to_it = "run `qd uninstall`" if plan.kubelet else "give the agent an empty --pod-network="
            problems.append(
                f"containers use the CNI network {other}, so the agent does not connect them; remove that file, or, if "
                f"its network connects the machines, {yield_to_it}"
            )
            plan = replace(plan, pods=None, peers=())
        tunneled = plan.tunneled
        if hidden := plan.hidden_by_services:
            problems.append(
                f"the Service range {plan.services} contains {hidden[0]}, which this machine must reach, so it gets "
                "no route; create the cluster with another --service-cidr"
            )
            plan = replace(plan, services=None)
        try:
            load_rules(filter_rules(plan), self._enter)
            self._filter.remember()
        except NetworkError as error:
            if tunneled or plan.containers:
                problems.append(f"the tunnel to other subnets and the masquerading of pods need nftables: {error}")
            tunneled = []  # without its filter, the tunnel would accept packets from everywhere
        try:
            self._set_tunnel(plan, tunneled)
        except NetworkError as error:
            problems.append(f"pods in other subnets are unreachable, because the VXLAN tunnel does not work: {error}")
            tunneled = []
        try:
            if is_node:
                self.enable_forwarding()
                self._forwards = True
            if plan.pods is not None and plan.containers:
                addresses = self._folder / "addresses"
                self._write_cni(cni_config(plan.pods, plan.uplink.pod_mtu, addresses, host_ports=plan.kubelet))
        except (NetworkError, OSError) as error:
            problems.append(f"packets of pods cannot be forwarded: {error}")
        try:
            routes = routes_of(plan, tunneled)
            self._routes = {(one.table, str(one.destination).removesuffix("/32")) for one in routes}
            self._set_routes(routes)
            self._batch("ip", self._lost_routes(plan, self._present_routes()))
        except NetworkError as error:
            problems.append(f"routes are missing: {error}")
        problems += self._pass_firewall(plan.cluster) if is_node else ()
        self._iptables.remember()
        return problems

    def have_rules_drifted(self) -> bool:
        """Whether another program has changed our table or iptables since :meth:`apply`."""
        return self._filter.is_damaged() or self._iptables.has_changed()

    def have_routes_drifted(self, plan: NetworkPlan) -> bool:
        """Whether routes are missing, or forwarding has been turned off, since :meth:`apply`. Raises NetworkError."""
        present = self._present_routes()
        is_off = self._forwards and self._run("cat", _FORWARDING).strip() == "0"
        return is_off or not self._routes <= present or bool(self._lost_routes(plan, present))

    def prepare(self, plan: NetworkPlan) -> None:
        """Let pods connect to addresses outside the cluster before the Nodes are known. After a reboot, they may start
        long before that. The rules of an earlier process stay. Raises NetworkError, OSError."""
        if FILTER_TABLE not in self._run("nft", "list", "tables", "ip").split():
            load_rules(filter_rules(plan), self._enter)
        self.enable_forwarding()
        self._firewall.admit(plan.cluster)

    def enable_forwarding(self) -> None:
        """Turn on ``net.ipv4.ip_forward``, which pods and node ports need. Raises NetworkError, OSError."""
        if not self._folder.is_dir():  # mkdir waits for a hung disk even if the folder exists
            self._folder.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            self._folder.mkdir(exist_ok=True, mode=0o700)
        if self._run("cat", _FORWARDING).strip() == "0":
            self._forwarding_record.write_text(_BOOT_ID.read_text())
            self._run("tee", _FORWARDING, text="1")

    def check_tunnel(self) -> None:
        """Check that this machine can create a tunnel, in a network namespace that ends at once. Raises
        NetworkError."""
        self._run("nft", "list", "tables")
        self._run("unshare", "--net", "ip", "link", "add", TUNNEL, "type", "vxlan", "id", "1", "dstport", "1")

    def remove(self, cluster: IPv4Network) -> None:
        """Remove all settings, the route to the whole range of pods, and the routes of ``--pod-routes``. Restore the
        earlier value of ``net.ipv4.ip_forward``. Safe to repeat. Raises NetworkError, OSError."""
        for device in (TUNNEL, BRIDGE):
            if self._link(device) is not None:
                self._run("ip", "link", "delete", device)
        for device in (one["ifname"] for one in self._list("ip", "link") if one["ifname"].startswith(POD_LINKS)):
            with suppress(NetworkError):  # the kernel removes the interface of an ended pod itself, after a delay
                self._run("ip", "link", "delete", device)
        self._set_routes([])
        for selector in (f"exact {cluster}", f"table local type local dev lo root {cluster}"):
            self._run("ip", "-4", "route", "flush", *selector.split(), "proto", "boot")
        self.remove_tables([FILTER_TABLE])
        self._firewall.remove()
        if self._forwarding_record.exists():
            if self._forwarding_record.read_text() == _BOOT_ID.read_text():
                self._run("tee", _FORWARDING, text="0")
            self._forwarding_record.unlink()
        if self._cni_record.is_symlink():
            self._cni_record.readlink().unlink(missing_ok=True)
            self._cni_record.unlink()

    def remove_tables(self, tables: Iterable[str]) -> None:
        """Remove these nftables tables if they exist. Raises NetworkError."""
        try:
            present = self._run("nft", "list", "tables", "ip").split()
        except NetworkError:  # without nftables there are no tables
            return
        for table in set(tables).intersection(present):
            self._run("nft", "delete", "table", "ip", table)

    def record_problem(self, problem: str) -> None:
        """Save the current problem of the network for another process of this machine; empty: there is none."""
        try:
            self._folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            replace_file(self._problem_record, problem.encode(), durable=False)
        except OSError as error:
            log.warning("event=pod-network-problem-not-saved reason=%s", error)

    def recorded_problem(self) -> str:
        """Return the text of the last :meth:`record_problem`."""
        return self._problem_record.read_text() if self._problem_record.is_file() else ""

    # -- the parts ---------------------------------------------------------------------------------------------------

    def _set_tunnel(self, plan: NetworkPlan, peers: Sequence[NetworkPeer]) -> None:
        """Create the tunnel to these peers. Without peers, the machine has no tunnel, and its UDP port is closed."""
        own, link = plan.uplink.address.ip, self._link(TUNNEL)
        if link is not None and (not peers or link["address"] != mac_of(own)):
            self._run("ip", "link", "delete", TUNNEL)
            link = None
        if not peers:
            return
        if link is None:
            vxlan = f"type vxlan id {_VXLAN_ID} local {own} dstport {TUNNEL_PORT} nolearning"
            self._run("ip", "link", "add", TUNNEL, "address", mac_of(own), *vxlan.split())
        commands = [f"link set {TUNNEL} mtu {plan.uplink.pod_mtu} up"]
        if plan.pods is not None:
            commands.append(f"address replace {plan.pods.network_address}/32 dev {TUNNEL}")
            ours = {plan.pods, *(peer.pods for peer in plan.peers if peer.address == own)}
            shown = self._list("ip", "-4", "address", "show", "dev", TUNNEL)
            present = {one["local"] for device in shown for one in device["addr_info"]}
            stale = present - {str(pods.network_address) for pods in ours}
            commands += [f"address delete {ip}/32 dev {TUNNEL}" for ip in stale]
        wanted = {str(peer.address): mac_of(peer.address) for peer in peers}
        neighbors = {
            one["dst"] for one in self._list("ip", "-4", "neighbor", "show", "dev", TUNNEL, "nud", "permanent")
        }
        commands += [f"neighbor delete {ip} dev {TUNNEL}" for ip in neighbors - wanted.keys()]
        commands += [f"neighbor replace {ip} lladdr {wanted[ip]} dev {TUNNEL}" for ip in wanted.keys() - neighbors]
        self._batch("ip", commands)
        entries = {one["dst"]: one["mac"] for one in self._list("bridge", "fdb", "show", "dev", TUNNEL) if "dst" in one}
        commands = [f"fdb delete {mac} dev {TUNNEL}" for ip, mac in entries.items() if wanted.get(ip) != mac]
        commands += [f"fdb replace {mac} dev {TUNNEL} dst {ip}" for ip, mac in wanted.items() if entries.get(ip) != mac]
        self._batch("bridge", commands)

    def _set_routes(self, routes: Sequence[Route]) -> None:
        listed = self._list("ip", "-4", "route", "show", "table", "all", "proto", _PROTOCOL)
        present = {(one.get("table", "main"), IPv4Network(one["dst"])) for one in listed}
        commands = [
            f"route replace {_route_key(one.table, one.destination)} {one.target} proto {_PROTOCOL}" for one in routes
        ]
        stale = present - {(one.table, one.destination) for one in routes}
        self._batch("ip", [*commands, *(f"route delete {_route_key(*key)} proto {_PROTOCOL}" for key in stale)])

    def _present_routes(self) -> set[tuple[str, str]]:
        return {
            (one.get("table", "main"), one["dst"]) for one in self._list("ip", "-4", "route", "show", "table", "all")
        }

    def _lost_routes(self, plan: NetworkPlan, present: set[tuple[str, str]]) -> list[str]:
        """Return the commands that restore routes which other parts have added: the machine's command for the whole
        range of pods, and the runtime for each pod. A pod's interface has the pod's address in its name."""
        commands = []
        if ("main", str(plan.cluster)) in present:
            self._has_covering_route = True
        elif self._has_covering_route:
            commands.append(f"route replace {plan.cluster} dev {plan.uplink.device}")
        for link in self._list("ip", "link", "show", "up", "type", "veth"):
            if named := re.fullmatch(f"{POD_LINKS}([0-9a-f]{{8}})", link.get("ifname", "")):
                address = IPv4Address(bytes.fromhex(named[1]))
                if plan.pods is not None and address in plan.pods and ("local", str(address)) not in present:
                    commands.append(f"address replace {plan.pods[1]}/32 dev {named[0]}")
                    commands.append(f"route replace {address}/32 dev {named[0]} src {plan.pods[1]} table local")
        return commands

    def _pass_firewall(self, cluster: IPv4Network) -> list[str]:
        try:
            self._firewall.admit(cluster)
            return self._firewall.problems(cluster)
        except NetworkError as error:
            return [f"the firewall may drop packets of pods, so let it forward {cluster}: {error}"]

    def _other_cni(self) -> Path | None:
        """Return the file of another program's CNI network, if the machine had one before ours."""
        files = [one for one in self._cni_file.parent.glob("*") if one.suffix in _CNI_SUFFIXES]
        return None if self._cni_file in files else min((x for x in files if "loopback" not in x.name), default=None)

    def _write_cni(self, text: str) -> None:
        if not self._cni_record.is_symlink() or self._cni_record.readlink() != self._cni_file:
            self._cni_record.unlink(missing_ok=True)
            self._cni_record.symlink_to(self._cni_file)
        if self._cni_file.is_file() and self._cni_file.read_bytes() == text.encode():
            return
        self._cni_file.parent.mkdir(parents=True, exist_ok=True)
        replace_file(self._cni_file, text.encode(), mode=0o644)

    # -- commands ----------------------------------------------------------------------------------------------------

    def _link(self, device: str) -> dict[str, Any] | None:
        return next((one for one in self._list("ip", "link") if one.get("ifname") == device), None)

    def _list(self, program: str, *words: str) -> list[dict[str, Any]]:
        return list(json.loads(self._run(program, "-json", *words).strip() or "[]"))

    def _batch(self, program: str, commands: Sequence[str]) -> None:
        """Run all commands, even if some fail."""
        if commands:
            self._run(program, "-force", "-batch", "-", text="".join(f"{command}\n" for command in commands))

    def _run(self, *command: str, text: str = "") -> str:
        return run_command(*command, text=text, enter=self._enter)


def _route_key(table: str, destination: IPv4Network) -> str:
    return f"{'local' if table == 'local' else 'unicast'} {destination} table {table}"
