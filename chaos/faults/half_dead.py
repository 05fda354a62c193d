"""Faults that leave a test machine half dead: a bad link, disk or process, and network settings that get lost."""

from __future__ import annotations

import asyncio
import signal
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import psutil

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.machine_disks import MachineDisk
from chaos.cluster.machines import Machines
from chaos.cluster.selectors import quorum_lost
from chaos.cluster.undo import JSON, FaultError, Injection, Undo
from chaos.faults.fault import Fault, nodes_only
from chaos.faults.machines import OnFleet, OnMachines, machines_of
from chaos.parameters import Number, Parameter, Whole, Word, checked
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE

__all__ = ["FAULTS"]

#: The nftables expression for each kind of frames.
_FRAMES: Final = {
    "all": "",
    "large": "meta length > 1400",
    "tcp": "ip protocol tcp",
    "udp": "ip protocol udp",
    "icmp": "ip protocol icmp",
    "arp": "ether type arp",
    "election": "ether type 0x88b5",
}
#: The longest wait for a new command to stop the processes of a killed one.
_REPLACED_S: Final = 60.0
_SIGNALS: Final = {"frozen": signal.SIGSTOP, "killed": signal.SIGKILL, "terminated": signal.SIGTERM}
#: The Python module of each process that a machine's command runs, directly or not.
_MODULES: Final = {
    "replica": "controlplane",
    "manager": "controlplane.manager",
    "agent": "node",
    "ingress": "node.ingress",
}
#: For how long a disk that crawls blocks its writes, and then accepts them.
_CRAWL_S: Final = (0.8, 0.05)
_REMOVALS: Final = {
    "rules": "nft flush ruleset",
    "routes": "ip route flush table all proto 113; ip route flush table all proto boot",
    "address": "ip address flush dev eth0 dynamic",
}


class _HalfDead(OnFleet):
    """A fault of one machine. Its arguments for :meth:`inject` and :meth:`undo` are the same."""

    target = "address-holder"

    def _machine(self, cluster: TestCluster, targets: Sequence[str]) -> str:
        nodes_only(self.name, targets, cluster.seen.nodes)
        if len(targets) != 1:
            raise ConfigError(f"{self.name}: the target must be one machine, but it has {len(targets)}")
        return targets[0]

    def _planned(
        self, cluster: TestCluster, victims: tuple[str, ...], says: str, *, stops_replica: bool, **args: JSON
    ) -> Injection:
        down = victims[:1] if stops_replica else ()
        args |= {"machine": victims[0], "down": down, "id": f"fault-{zlib.crc32(says.encode()):x}"}
        undo, lost = (Undo(self.name, args),), bool(down) and quorum_lost(cluster.seen, down)
        return Injection(self.name, victims, args, undo, quorum_lost=lost, says=says, excused=victims)


def _alternate(cluster: TestCluster, key: str, *phases: tuple[Callable[[], None], float]) -> None:
    """Call each function in turn, and wait for its seconds, until ``MachineCluster.end_task``."""

    async def repeat() -> None:
        while True:
            for act, seconds in phases:
                await run_in_thread(act)
                await cluster.clock.sleep(seconds)

    machines_of(cluster).tasks[key] = asyncio.create_task(repeat())


class BadLink(_HalfDead):
    """The switch drops some of a machine's frames."""

    name = "bad-link"
    doc = "drop frames of a machine: in one direction, towards one machine, of one kind, at random, or now and then"
    params: Mapping[str, Parameter] = {
        "peer": Word(
            "all (the default, with the clients), machines, or the next or the previous machine",
            ("all", "machines", "next", "previous"),
            default="all",
        ),
        "direction": Word("both (the default), in or out", ("both", "in", "out"), default="both"),
        "frames": Word(f"{', '.join(_FRAMES)}; all by default", _FRAMES, default="all"),
        "percent": Whole("share of these frames, 100 by default", 1, 100, default=100),
        "flap_s": Number("the link is bad and good in turn, each for this time", 0, 60, default=0),
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        name, nodes = self._machine(cluster, targets), cluster.seen.nodes
        others = [one for one in machines_of(cluster).machines.hosts.names if one != name]
        place = nodes.index(name)
        neighbours = {"next": [nodes[(place + 1) % len(nodes)]], "previous": [nodes[place - 1]]}
        groups = {"all": [*others, OUTSIDE], "machines": others, **neighbours}
        given = checked(self.name, params, self.params)
        peer = given["peer"]
        direction = given["direction"]
        frames = given["frames"]
        percent = given["percent"]
        flap_s = given["flap_s"]
        links = [(one, name) for one in groups[peer] if direction != "out"]
        links += [(name, one) for one in groups[peer] if direction != "in"]
        way = {"both": "to and from", "in": "from", "out": "to"}[direction]
        whom = {"all": "all hosts", "machines": "the other machines"}.get(peer) or groups[peer][0]
        share, rhythm = f"{percent} % of " * (percent < 100), f", for {flap_s:g} s at a time" * bool(flap_s)
        return self._planned(
            cluster, (name, *neighbours.get(peer, ())), f"{name} loses {share}{frames} frames {way} {whom}{rhythm}",
            stops_replica=True, links=links, flap_s=flap_s,
            match=_FRAMES[frames] + f" numgen random mod 100 < {percent}" * (percent < 100),
        )  # fmt: skip

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        hosts, args = machines_of(cluster).machines.hosts, injection.args
        drop = partial(hosts.drop, args["id"], args["links"], args["match"])
        if flap_s := args["flap_s"]:
            _alternate(cluster, args["id"], (drop, flap_s), (partial(hosts.heal, args["id"]), flap_s))
        else:
            await run_in_thread(drop)
        return {}

    async def proof(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        """A healthy cluster may send no frames of a kind, so none need have been dropped."""
        return {"frames_dropped": await run_in_thread(machines_of(cluster).machines.hosts.lost, injection.args["id"])}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        await machines_of(cluster).end_task(undo.args["id"])
        await run_in_thread(machines_of(cluster).machines.hosts.heal, undo.args["id"])


class BadDisk(_HalfDead):
    """The disk with a machine's data folder fails."""

    name = "bad-disk"
    doc = "a machine's disk hangs, crawls, fills or turns read-only; healing a read-only disk reboots the machine"
    params: Mapping[str, Parameter] = {
        "state": Word(
            "hung (the default), slow, full or read-only", ("hung", "slow", "full", "read-only"), default="hung"
        )
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        name = self._machine(cluster, targets)
        state = checked(self.name, params, self.params)["state"]
        return self._planned(cluster, (name,), f"the disk of {name} is {state}", stops_replica=True, state=state)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        args = injection.args
        disk = MachineDisk(machines_of(cluster).machines, args["machine"])
        if args["state"] == "slow":
            _alternate(cluster, args["id"], *zip((disk.freeze, disk.thaw), _CRAWL_S, strict=True))
        else:
            await run_in_thread({"hung": disk.freeze, "full": disk.fill}.get(args["state"], disk.turn_read_only))
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        machines, name = machines_of(cluster).machines, undo.args["machine"]
        disk = MachineDisk(machines, name)
        await machines_of(cluster).end_task(undo.args["id"])
        reboot: list[Callable[[], None]] = [
            partial(machines.pull_plug, name), disk.replace, partial(machines.plug_in, name),
        ]  # fmt: skip
        for step in reboot if undo.args["state"] == "read-only" else [disk.thaw, disk.empty]:
            await run_in_thread(step)


class BadProcess(_HalfDead):
    """One of a machine's processes is frozen or killed, while its kernel answers."""

    name = "bad-process"
    doc = "freeze or kill a process of a machine; healing thaws it, and restarts `qd server` as systemd would"
    params: Mapping[str, Parameter] = {
        "process": Word(
            f"command, {', '.join(_MODULES)}, or all (the default), which includes the pods",
            ("all", "command", *_MODULES),
            default="all",
        ),
        "state": Word("frozen (the default), killed, or terminated with SIGTERM", _SIGNALS, default="frozen"),
    }

    def missing(self, cluster: TestCluster) -> str | None:
        return OnMachines.missing(self, cluster)

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        name = self._machine(cluster, targets)
        given = checked(self.name, params, self.params)
        process = given["process"]
        state = given["state"]
        if state == "terminated" and process not in _MODULES:
            raise ConfigError(f"{self.name}: only {', '.join(_MODULES)} can be terminated; use shutdown for a machine")
        says = f"{'every' if process == 'all' else f'the {process}'} process of {name} is {state}"
        stops = process in ("all", "command", "replica")
        return self._planned(cluster, (name,), says, stops_replica=stops, process=process, state=state)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        signum = _SIGNALS[injection.args["state"]]
        return {"processes_hit": await run_in_thread(_signal, machines_of(cluster).machines, injection.args, signum)}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        machines = machines_of(cluster).machines
        await run_in_thread(_signal, machines, undo.args, signal.SIGCONT)
        if undo.args["state"] == "killed" and undo.args["process"] in ("all", "command"):
            await run_in_thread(_restart_command, machines, undo.args["machine"])


def _restart_command(machines: Machines, name: str) -> None:
    """Start ``qd server``, and wait until it has stopped the replica that its predecessor has left."""
    left = [] if machines.is_running(name) else list(_processes(machines, name, "replica"))
    machines.plug_in(name)
    if psutil.wait_procs(left, _REPLACED_S)[1]:
        raise FaultError(f"`qd server` on {name} has not replaced the old replica; see {machines.log_path(name)}")


def _signal(machines: Machines, args: Mapping[str, JSON], signum: signal.Signals) -> int:
    """Send a signal to the chosen processes of a machine, and return their number."""
    chosen = list(_processes(machines, args["machine"], args["process"]))
    for process in chosen:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signum)
    return len(chosen)


def _processes(machines: Machines, name: str, chosen: str) -> Iterator[psutil.Process]:
    for pid in map(int, machines.pids(name)):
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(pid)
            is_command = chosen == "command" and pid == machines.command_pid(name)
            if chosen == "all" or is_command or process.cmdline()[1:3] == ["-m", _MODULES.get(chosen)]:
                yield process


class LoseSettings(_HalfDead):
    """Another program removes network settings, as a firewall or a network manager does when it reloads."""

    name = "lose-settings"
    doc = "remove all nftables rules, our routes, or the movable address from a machine; healing does nothing"
    params: Mapping[str, Parameter] = {
        "settings": Word("rules (the default), routes or address", _REMOVALS, default="rules")
    }

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        name = self._machine(cluster, targets)
        settings = checked(self.name, params, self.params)["settings"]
        says = f"another program removes the {settings} of {name}"
        return self._planned(cluster, (name,), says, stops_replica=False, settings=settings)

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        args = injection.args
        await run_in_thread(machines_of(cluster).machines.run, args["machine"], "sh", "-c", _REMOVALS[args["settings"]])
        return {}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """The machine must repair its settings by itself."""


FAULTS: Final[tuple[Fault, ...]] = (BadLink(), BadDisk(), BadProcess(), LoseSettings())
