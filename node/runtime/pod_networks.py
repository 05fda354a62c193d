"""Manages the networks of pods that have images and run as processes. One ``network_helper`` runs for each such pod.

Helpers keep running after the agent has ended, like containers. The next agent finds a helper by the file
``.agent/network.json`` of its pod.
"""

from __future__ import annotations

import asyncio
import dataclasses
import errno
import json
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from controlplane.base.event_loop.cancellation import keep_cancellation, shielded
from controlplane.base.host import kernel, low_ports, subordinate_ids
from controlplane.network.policy_gate import FOLDER_VARIABLE, policy_folder
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.layout import Layout, read_json, write_json
from node.runtime import procs
from node.runtime.base import HOST_IMAGE, NO_SANDBOX, ContainerRuntimeError, Tell
from node.runtime.mounts import python_environment
from node.runtime.procs import ProcessIdentity

__all__ = ["PodNetworks", "end_outdated_helper", "has_own_network", "open_network"]

log = logging.getLogger("quarterdeck.runtime")

_HELPER: Final = Path(__file__).with_name("network_helper.py")
_TRIAL_ADDRESS: Final = "127.255.255.253"
_START_S: Final = 30.0


def has_own_network(pod: Pod) -> bool:
    """Return whether a pod gets its own network. It does if all its containers have images, and if the pod does not
    request the host's network."""
    containers = [*pod.spec.initContainers, *pod.spec.containers]
    return (
        bool(containers) and not pod.spec.hostNetwork and all(one.image not in ("", HOST_IMAGE) for one in containers)
    )


@dataclasses.dataclass(slots=True)
class _Network:
    """The network of one pod.

    Attributes:
        thread_id: the ID of the helper's thread that is in the namespace.
        watched: the pipe by which the helper notices the end of its agent; None: an earlier agent started the helper.
    """

    address: str
    kind: str
    identity: ProcessIdentity
    thread_id: int
    pidfd: int
    watched: asyncio.ReadTransport | None = None
    ended: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)


class _Status(asyncio.Protocol):
    """Reads the messages of a helper. ``first`` is the first message. ``problem`` is called with each later message."""

    def __init__(self, problem: Callable[[str], None]) -> None:
        self.first: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._problem = problem
        self._rest = b""

    def data_received(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            if self.first.done():
                self._problem(line.decode(errors="replace"))
            else:
                self.first.set_result(line.decode(errors="replace"))

    def connection_lost(self, _error: Exception | None) -> None:
        if not self.first.done():
            self.first.set_result("its process has ended")


class PodNetworks:
    """All pod networks of one node.

    Args:
        find_program: returns a process in the network of a pod; None: there is none.
    """

    def __init__(self, layout: Layout, find_program: Callable[[str], ProcessIdentity | None]) -> None:
        self._layout = layout
        self._find_program = find_program
        self._networks: dict[str, _Network] = {}
        #: The address and kind of each network that this agent was asked to create.
        self._wanted: dict[str, tuple[str, str]] = {}
        self._sysctls: dict[str, Mapping[str, str]] = {}
        self._tells: dict[str, Tell] = {}
        #: The last problem of each network that had no container yet.
        self._untold: dict[str, str] = {}
        self._locks: dict[str, asyncio.Lock] = {}
        self._repairs: set[asyncio.Task[None]] = set()
        self._closed = False
        self._trial: asyncio.Task[str] | None = None
        #: The reason why pod networks do not work on this machine. Empty if they work, or before :meth:`check`.
        self.why_none = ""

    async def check(self, kind: str) -> str:
        """Test whether pod networks work on this machine. Return the reason if they do not, or an empty text. Only a
        failed test is repeated, because the machine may just have been busy.

        ``kind`` is the kind of the mount namespaces: ``mount`` or ``user``.
        """
        if self._trial is None or (self._trial.done() and self.why_none):
            self._trial = asyncio.get_running_loop().create_task(self._try(kind))
        return await shielded(self._trial)

    async def _try(self, kind: str) -> str:
        try:
            await self._end(await self._start("", _TRIAL_ADDRESS, None, kind))
        except OSError as error:
            advice = "; the agent's user must be allowed to open this device" if "/dev/net/tun" in str(error) else ""
            if (why := f"{error}{advice}") != self.why_none:
                log.warning("event=no-pod-networks why=%r: pods with images start only with hostNetwork", why)
            self.why_none = why
            return why
        self.why_none = ""
        log.info("event=pod-networks: each pod with images has a network of its own")
        return ""

    def adopt(self) -> None:
        """Find the networks of earlier agents, and repair networks whose helper has ended. Call this in the event
        loop."""
        for uid in self._layout.pod_uids():
            saved = read_json(self._layout.pod_network(uid))
            if saved is None:
                continue
            try:
                identity = ProcessIdentity(saved["pid"], saved["start_ticks"], saved["boot_id"])
                network = _Network(saved["address"], saved["kind"], identity, saved["thread_id"], _open(identity))
            except (KeyError, TypeError) as error:
                log.warning("unreadable record of a network pod=%s why=%r", uid, error)
                continue
            if network.pidfd >= 0:
                self._watch(uid, network)
            else:
                self._replace(uid, network)

    def has(self, uid: str) -> bool:
        """Return whether a pod has its own network. This includes networks that are being repaired."""
        return uid in self._networks or self._layout.pod_network(uid).exists()

    async def path(self, uid: str, tell: Tell) -> str:
        """Return the file of the pod's network namespace, which a process can join. Empty if the pod uses the host's
        network.

        ``tell`` adds an event to the pod. It is called if a problem occurs later.

        Raises:
            ContainerRuntimeError: the network has ended, and cannot be created again.
        """
        if uid in self._wanted:
            await self.make(uid, *self._wanted[uid])
        network = self._networks.get(uid)
        if network is None:
            return ""
        self._tells[uid] = tell
        if uid in self._untold:
            tell("Warning", "NetworkProblem", self._untold.pop(uid))
        return f"/proc/{network.identity.pid}/task/{network.thread_id}/ns/net"

    async def make(self, uid: str, address: str, kind: str, sysctls: Mapping[str, str] | None = None) -> None:
        """Create the network of a pod, unless the pod already has a working network. ``sysctls`` also apply to the
        pod's later networks.

        Raises:
            ContainerRuntimeError: the network cannot be created now.
        """
        async with self._locks.setdefault(uid, asyncio.Lock()):
            self._wanted[uid] = address, kind
            if sysctls:
                self._sysctls[uid] = sysctls
            network, program = self._networks.get(uid), self._find_program(uid)
            if network is not None:
                if network.watched is not None or program:
                    return
                # The helper of an earlier agent may end at any time if no program is in its network.
                await self._end(self._networks.pop(uid))
            try:
                network = await self._start(uid, address, program, kind)
                self._watch(uid, network)
                facts = {"thread_id": network.thread_id, "address": address, "kind": kind, "filters": True}
                write_json(self._layout.pod_network(uid), {**dataclasses.asdict(network.identity), **facts})
            except OSError as error:
                if uid in self._networks:  # without its record, the next agent would not find the network
                    await self._end(self._networks.pop(uid))
                raise ContainerRuntimeError(NO_SANDBOX, f"network of the pod: {error}") from error

    def started(self, uid: str) -> None:
        """Tell the helper that a program has started in the pod's network, so that the helper soon checks for new
        ports."""
        network = self._networks.get(uid)
        if network is not None:
            try:
                kernel.pidfd_send_signal(network.pidfd, signal.SIGUSR1)
            except ProcessLookupError:
                pass  # the helper has just ended, and will be replaced

    async def remove(self, uid: str) -> None:
        """Remove the network of a pod whose programs have ended."""
        async with self._locks.setdefault(uid, asyncio.Lock()):  # a repair may be under way
            network = self._networks.pop(uid, None)
            if network is not None:
                await self._end(network)
        for facts in (self._tells, self._untold, self._wanted, self._sysctls, self._locks):
            facts.pop(uid, None)

    async def close(self) -> None:
        """Remove all networks without running programs. The next agent takes over the other networks."""
        self._closed = True
        for repair in self._repairs:
            repair.cancel()
        await asyncio.gather(
            *self._repairs, *([self._trial] if self._trial is not None else []), return_exceptions=True
        )
        for uid, network in list(self._networks.items()):
            if self._find_program(uid):
                self._forget(network)
            else:
                await self._end(network)
        self._networks.clear()

    # -- helpers -----------------------------------------------------------------------------------------------------

    async def _start(self, uid: str, address: str, program: ProcessIdentity | None, kind: str) -> _Network:
        """Start a helper. It takes over the network of ``program``. If there is no program, it creates a new network.
        Raises OSError."""
        loop = asyncio.get_running_loop()
        with ExitStack() as opened:
            joined = [open_network(program)] if program is not None else []
            for descriptor in joined:
                opened.callback(os.close, descriptor)
            ours, theirs = os.pipe()
            opened.callback(os.close, theirs)
            watched, status = await loop.connect_read_pipe(
                lambda: _Status(lambda text: self._warn(uid, text)), os.fdopen(ours, "rb", 0)
            )
            # Containers join the user namespace of the network, so it gets the subordinate IDs if there are any.
            as_root = subordinate_ids.find().as_root if kind == "user" and not joined else ()
            arguments = ["mount" if as_root else kind, address, str(theirs), *map(str, joined)]
            argv = [*as_root, sys.executable, "-IS", str(_HELPER), *arguments]
            moved = f"{low_ports.first_allowed()} {low_ports.OFFSET}"
            env = {procs.MARKER: f"network of {uid}", "QD_LOW_PORTS": moved, **python_environment()}
            env[FOLDER_VARIABLE] = str(policy_folder(self._layout.root))
            env["QD_SYSCTLS"] = json.dumps(self._sysctls.get(uid, {}))
            try:
                pid = procs.spawn(argv, env=env, cwd="/", stdout=subprocess.DEVNULL, keep=(theirs, *joined))
            except OSError:
                watched.close()
                raise
        identity = procs.identity_of(pid) or ProcessIdentity(pid, 0, "")
        network = _Network(address, kind, identity, 0, kernel.pidfd_open(pid), watched)
        loop.add_reader(network.pidfd, self._on_end, uid, network)
        try:
            await asyncio.wait([status.first], timeout=_START_S)
            said = status.first.result() if status.first.done() else f"no answer within {_START_S:g} s"
            if not said.isdigit():
                raise OSError(said)
            if network.ended.is_set():
                raise OSError("its process has ended")
        except BaseException:
            with keep_cancellation():
                await self._end(network)
            raise
        network.thread_id = int(said)
        return network

    def _watch(self, uid: str, network: _Network) -> None:
        self._networks[uid] = network
        asyncio.get_running_loop().add_reader(network.pidfd, self._on_end, uid, network)

    def _on_end(self, uid: str, network: _Network) -> None:
        procs.reap(network.identity.pid)
        self._forget(network)
        network.ended.set()
        if self._networks.get(uid) is not network or self._closed:
            return
        del self._networks[uid]
        self._replace(uid, network)

    def _replace(self, uid: str, network: _Network) -> None:
        """Start another helper if programs are running in the network."""
        if self._find_program(uid):
            log.warning("event=pod-network-ended pod=%s: making it anew", uid)
            task = asyncio.get_running_loop().create_task(self._repair(uid, network))
            self._repairs.add(task)
            task.add_done_callback(self._repairs.discard)

    async def _repair(self, uid: str, network: _Network) -> None:
        try:
            await self.make(uid, network.address, network.kind)
        except ContainerRuntimeError as error:
            self._warn(uid, f"{error}; it works again when a container has restarted")

    def _warn(self, uid: str, text: str) -> None:
        log.warning("event=pod-network pod=%s why=%r", uid, text)
        if uid in self._tells:
            self._tells[uid]("Warning", "NetworkProblem", text)
        elif uid in self._wanted:
            self._untold[uid] = text

    def _forget(self, network: _Network) -> None:
        """Stop watching a helper."""
        if network.pidfd >= 0:
            asyncio.get_running_loop().remove_reader(network.pidfd)
            os.close(network.pidfd)
            network.pidfd = -1
        if network.watched is not None:
            network.watched.close()

    async def _end(self, network: _Network) -> None:
        if network.pidfd >= 0:
            try:
                kernel.pidfd_send_signal(network.pidfd, signal.SIGKILL)
            except ProcessLookupError:
                pass  # the helper has ended, and the event loop has not handled this yet
            await network.ended.wait()


def end_outdated_helper(layout: Layout, uid: str) -> None:
    """End a pod's helper if it is of 0.9.0 or earlier, and so ignores NetworkPolicies. :class:`PodNetworks` then starts
    another one. The pod's programs keep running, but lose their connections."""
    saved = read_json(layout.pod_network(uid))
    if saved is None or saved.get("filters"):
        return
    pidfd = _open(ProcessIdentity(saved["pid"], saved["start_ticks"], saved["boot_id"]))
    if pidfd >= 0:
        with suppress(ProcessLookupError):
            kernel.pidfd_send_signal(pidfd, signal.SIGKILL)
        os.close(pidfd)


def _open(identity: ProcessIdentity) -> int:
    """Return a pidfd of a process. -1 if the process has ended, even if another process has its number now."""
    try:
        descriptor = kernel.pidfd_open(identity.pid)
    except ProcessLookupError:
        return -1
    if procs.is_alive(identity):
        return descriptor
    os.close(descriptor)
    return -1


def open_network(program: ProcessIdentity) -> int:
    """Return a descriptor of the network namespace of a process.

    Raises:
        OSError: the process has ended. Another process may have its number now.
    """
    descriptor = os.open(f"/proc/{program.pid}/ns/net", os.O_RDONLY)
    if procs.is_alive(program):
        return descriptor
    os.close(descriptor)
    raise ProcessLookupError(errno.ESRCH, f"process {program.pid}, which holds the pod's network namespace, has ended")
