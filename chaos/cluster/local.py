"""The driver of a local cluster, whose processes and files are all on this host."""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from chaos.cluster.cpu_groups import CpuGroup
from chaos.cluster.damage_notes import is_same_file, write_note
from chaos.cluster.driver import LOG_TAIL_BYTES, NO_MACHINES, Capability, ClusterDriver, ProcessControl
from chaos.cluster.links import Links, links_of
from chaos.cluster.memory_hogs import MemoryHogs
from chaos.cluster.observe import containers_of_pods, processes_by_node
from chaos.cluster.selectors import TargetError
from chaos.cluster.undo import FaultError, ImpossibleError
from controlplane.base.errors import ConfigError
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.faults import damage
from controlplane.qd.local_cluster.kubeconfig import shared_address, write_kubeconfig
from controlplane.qd.local_cluster.spec import ClusterSpec
from controlplane.transport.tls import Reloader

if TYPE_CHECKING:
    from controlplane.local.pki import Pki

__all__ = ["LocalDriver", "require_local", "running_pid"]


class LocalDriver(ClusterDriver):
    """Operates a :class:`LocalCluster`."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.root = cluster.root

    def refusal(self, capability: Capability) -> str | None:
        if capability is Capability.CONTROL_GROUPS:
            return CpuGroup.missing()
        return NO_MACHINES.get(capability)

    def fault_refusal(self, fault: str) -> str | None:
        return None

    def check_usable(self) -> None:
        self.cluster.refuse_if_moved("an experiment")

    @property
    def spec(self) -> ClusterSpec:
        return self.cluster.spec

    @property
    def names(self) -> list[str]:
        return self.cluster.names

    @property
    def pki(self) -> Pki:
        return self.cluster.pki

    def credentials(self) -> Reloader | None:
        return self.cluster.credentials()

    def environment(self) -> dict[str, str]:
        path = self.root.absolute() / "kubeconfig"
        return {"KUBECONFIG": str(path if path.exists() else write_kubeconfig(self.cluster, None))}

    async def shared_address(self, timeout_s: float) -> str | None:
        return await shared_address(self.cluster, timeout_s=timeout_s)

    def expiry_options(self) -> list[str]:
        return []

    def running(self) -> list[str]:
        return self.cluster.running()

    def check_alive(self, names: Sequence[str]) -> None:
        self.cluster.check_alive(names)

    def pods_by_node(self) -> Mapping[str, Mapping[str, Sequence[int]]]:
        return processes_by_node(self.cluster)

    def pod_containers(self) -> Mapping[str, Mapping[str, int]]:
        return containers_of_pods(self.cluster)

    def log_paths(self) -> list[Path]:
        return [self.cluster.processes.log_path(name) for name in self.names]

    def log_tail(self, name: str, lines: int = 8, bytes_max: int = LOG_TAIL_BYTES) -> str:
        return self.cluster.processes.log_tail(name, lines, bytes_max)

    def start(self, name: str) -> None:
        self.cluster.start(name)

    def links(self) -> Links | None:
        return links_of(self.cluster)

    def process_control(self) -> ProcessControl:
        return _LocalProcesses(self.cluster)


def require_local(driver: ClusterDriver) -> LocalCluster:
    """Return the local cluster, for work that no other kind can do. Raises ImpossibleError for another kind."""
    if not isinstance(driver, LocalDriver):
        raise ImpossibleError("this needs a local cluster")
    return driver.cluster


def running_pid(cluster: LocalCluster, name: str) -> int:
    """Return the pid of a process that is to be throttled. Raises TargetError if it does not run."""
    if (pid := cluster.processes.pid(name)) is None:
        raise TargetError(f"{name} is not running now, so it cannot be throttled")
    return pid


class _LocalProcesses(ProcessControl):
    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._folder = cluster.root / "chaos"

    def pid(self, name: str) -> int | None:
        return self._cluster.processes.pid(name)

    def state(self, name: str) -> str:
        return self._cluster.state(name)

    def log_place(self, name: str) -> str:
        return str(self._cluster.processes.log_path(name))

    def stop(self, name: str) -> bool:
        return self._cluster.stop(name)

    def kill(self, name: str, signum: signal.Signals = signal.SIGKILL) -> bool:
        return self._cluster.kill(name, signum)

    def kill_node(self, name: str) -> int:
        return self._cluster.kill_node(name)

    def arm(self, name: str, spec: str) -> bool:
        return self._cluster.arm(name, spec)

    def cut_tail(self, name: str, keep: float) -> int:
        return self._cluster.cut_tail(name, keep)

    def flip(self, name: str, where: str, place: int, bit: int) -> str:
        try:
            path, low, high = damage.rot_target(self._cluster.replica_dir(name), where)
        except ConfigError as error:
            raise FaultError(str(error)) from error
        offset = low + (high - low) * place // 1_000_000
        before = path.read_bytes()[offset]
        # Undoing needs the position of the bit, so it is written to disk before the bit is changed.
        write_note(self._flip_note(name), f"{path}\n{offset}\n{before}\n{path.stat().st_ino}\n")
        damage.flip_bit(path, offset, bit)
        return f"{path.name} at {offset}"

    def flip_back(self, name: str) -> None:
        note = self._flip_note(name)
        if not note.exists():
            return
        path, offset, byte, inode = note.read_text().splitlines()
        self.kill(name)
        if is_same_file(Path(path), inode):
            damage.restore(Path(path), int(offset), int(byte))
        note.unlink()

    def _flip_note(self, name: str) -> Path:
        return self._folder / f"flipped-{name}"

    def throttle(self, token: str, names: Sequence[str], percent: int) -> str:
        CpuGroup(token).throttle([running_pid(self._cluster, name) for name in names], percent)
        return "control group"

    def unthrottle(self, token: str, names: Sequence[str]) -> int:
        group = CpuGroup(token)
        periods = group.throttled()
        group.release()
        return periods

    def plan_memory(self, names: Sequence[str], mib: int) -> list[str]:
        if (why := MemoryHogs.refusal(mib)) is not None:
            raise TargetError(f"memory-pressure: {why}")
        return []

    def take_memory(self, token: str, names: Sequence[str], mib: int) -> None:
        MemoryHogs(self._folder / "hogs").take(token, mib)

    def free_memory(self, token: str, names: Sequence[str]) -> list[int]:
        hogs = MemoryHogs(self._folder / "hogs")
        held_mib = hogs.taken(token)
        hogs.release(token)
        return [held_mib]
