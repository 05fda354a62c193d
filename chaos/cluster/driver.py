"""The interface through which experiments operate a cluster, whatever runs it.

``local``, ``remote`` and ``machine_cluster`` implement it. A caller uses an operation, or asks for a
:class:`Capability`, and the implementation says why it refuses. A fault that exists for only one implementation gets
that one from ``require_local`` or ``require_machines``.
"""

from __future__ import annotations

import enum
import signal
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from chaos.cluster.links import Links
from controlplane.base.errors import QuarterdeckError
from controlplane.qd.local_cluster.spec import ClusterSpec
from controlplane.transport.tls import Reloader

if TYPE_CHECKING:
    from controlplane.local.pki import Pki

__all__ = ["LOG_TAIL_BYTES", "NO_MACHINES", "OWN_KEYS", "Capability", "ClusterDriver", "ProcessControl"]

#: Replicas on etcd serve only keys of the cluster, such as those below this prefix.
OWN_KEYS: Final = b"/quarterdeck"
LOG_TAIL_BYTES: Final = 64 * 1024


class Capability(enum.Enum):
    """Something that not every cluster can do."""

    SIGNAL_PROCESSES = "send signals to single replicas and agents"
    SIGNAL_PODS = "send signals to pods and containers"
    MEASURE_PROCESSES = "read the memory of replicas, and the metrics of agents"
    CONTROL_GROUPS = "let the kernel limit the processor time of a process"
    DATA_FILES = "change the files of a replica directly"
    RESTART_AGENTS = "restart an agent, and see when it serves again"
    OTHER_RELEASE = "restart a process as another release"
    HOST_PROGRAMS = "run pods and clients that share the files of this host"
    POD_NETWORKS = "give each pod a network of its own, so that Services answer only inside the cluster"
    MACHINE_FAULTS = "take the power or the link of a whole machine"


_NEEDS_MACHINES: Final = "it needs an experiment with the setting `machines` (root)"
#: The refusals of every cluster that does not run on test machines.
NO_MACHINES: Final = {Capability.POD_NETWORKS: _NEEDS_MACHINES, Capability.MACHINE_FAULTS: _NEEDS_MACHINES}


class ClusterDriver(ABC):
    """Operates one cluster. The methods may block."""

    #: The folder on this host that has the runs and the undo list.
    root: Path
    #: The address that moves between the machines, or an empty string.
    address = ""
    #: Whether the cluster is removed after the run, together with its faults and its keys.
    is_temporary = False
    #: Whether the cluster has the equipment for the workload ``fleet``.
    is_fleet = False

    # -- what it can do ----------------------------------------------------------------------------------------------

    @abstractmethod
    def refusal(self, capability: Capability) -> str | None:
        """Return why the cluster lacks a capability, or None if it has it."""

    def can(self, capability: Capability) -> bool:
        return self.refusal(capability) is None

    def require(self, capability: Capability, error: type[QuarterdeckError], subject: str) -> None:
        """Raise ``error`` if the cluster lacks a capability that ``subject`` needs."""
        if (why := self.refusal(capability)) is not None:
            raise error(f"{subject}: {why}")

    @abstractmethod
    def fault_refusal(self, fault: str) -> str | None:
        """Return why this kind of cluster cannot have a fault of processes or objects, or None if it can."""

    def check_usable(self) -> None:  # noqa: B027
        """Raise ConfigError if no experiment can run on the cluster as it is now."""

    # -- its shape, and access to it -----------------------------------------------------------------------------------

    @property
    @abstractmethod
    def spec(self) -> ClusterSpec:
        """The replicas and the nodes, with their addresses."""

    @property
    @abstractmethod
    def names(self) -> list[str]:
        """The names of everything that :meth:`start` can start."""

    @property
    @abstractmethod
    def pki(self) -> Pki:
        """The cluster's certificates, if TLS is on. Raises ImpossibleError if they are not on this host."""

    @abstractmethod
    def credentials(self) -> Reloader | None:
        """Return the administrator's credentials, or None if TLS is off."""

    @abstractmethod
    def environment(self) -> dict[str, str]:
        """Return the variables that point kubectl at the cluster."""

    @abstractmethod
    async def shared_address(self, timeout_s: float) -> str | None:
        """Return the ``host:port`` that all replicas share, or None if there is none."""

    @property
    def key_root(self) -> bytes:
        """The prefix of the keys that an experiment may write."""
        return b""

    def describe(self) -> dict[str, object]:
        """Return the facts about the cluster that are needed to repeat a run."""
        spec = self.spec
        return {"replicas": len(spec.replicas), "nodes": len(spec.nodes), "store": spec.store_kind, "tls": spec.tls}

    @abstractmethod
    def expiry_options(self) -> list[str]:
        """Return the options with which ``chaos.run.expiry`` opens this cluster."""

    # -- observing it ------------------------------------------------------------------------------------------------

    @abstractmethod
    def running(self) -> list[str]:
        """Return those of :attr:`names` that run."""

    @abstractmethod
    def check_alive(self, names: Sequence[str]) -> None:
        """Raise ProcessError if one of these does not run."""

    def holders(self) -> list[str]:
        """Return the machines that have :attr:`address` now."""
        return []

    @abstractmethod
    def pods_by_node(self) -> Mapping[str, Mapping[str, Sequence[int]]]:
        """Return node -> pod uid -> the process groups that run now, independently of what the API reports."""

    def pod_processes(self) -> dict[str, Sequence[int]]:
        """Return pod uid -> the process groups that run now."""
        return {uid: groups for pods in self.pods_by_node().values() for uid, groups in pods.items()}

    @abstractmethod
    def pod_containers(self) -> Mapping[str, Mapping[str, int]]:
        """Return pod uid -> container -> its process group, for the pods that run on this host."""

    @abstractmethod
    def log_paths(self) -> list[Path]:
        """Return the logs that are on this host."""

    @abstractmethod
    def log_tail(self, name: str, lines: int = 8, bytes_max: int = LOG_TAIL_BYTES) -> str:
        """Return the last lines of a log, from at most its last ``bytes_max`` bytes."""

    # -- changing it -------------------------------------------------------------------------------------------------

    @abstractmethod
    def start(self, name: str) -> None:
        """Start a process or a machine, unless it runs."""

    def links(self) -> Links | None:
        """Return the means to break the links between processes, or None if there is none."""
        return None

    @abstractmethod
    def process_control(self) -> ProcessControl:
        """Return the means to break single processes. Raises ImpossibleError without ``SIGNAL_PROCESSES``."""


class ProcessControl(ABC):
    """Breaks single replicas and agents, which are given by their names. The methods block."""

    @abstractmethod
    def pid(self, name: str) -> int | None:
        """Return the pid on the process's own machine, or None if the process does not run."""

    @abstractmethod
    def state(self, name: str) -> str:
        """Return the state letter of proc(5) (T: stopped), or ``gone``."""

    @abstractmethod
    def log_place(self, name: str) -> str:
        """Tell a person where the log of a process is."""

    @abstractmethod
    def stop(self, name: str) -> bool:
        """Stop a process gracefully, an agent with its pods. Return True if it had to be killed."""

    @abstractmethod
    def kill(self, name: str, signum: signal.Signals = signal.SIGKILL) -> bool:
        """Send a signal. Return False if the process does not run."""

    @abstractmethod
    def kill_node(self, name: str) -> int:
        """Kill an agent and every process of its pods. Return the number of pods."""

    @abstractmethod
    def arm(self, name: str, spec: str) -> bool:
        """Arm a replica's failpoints, or disarm them with an empty ``spec``. Return whether the replica got them."""

    @abstractmethod
    def cut_tail(self, name: str, keep: float) -> int:
        """Keep only this share of the last frame in a stopped replica's log. Return the number of bytes lost."""

    @abstractmethod
    def flip(self, name: str, where: str, place: int, bit: int) -> str:
        """Change one bit in a synced file of a stopped replica, and say which byte has changed.

        Args:
            where: ``wal`` or ``snapshot``.
            place: the position of the byte, in millionths of the file.
        """

    @abstractmethod
    def flip_back(self, name: str) -> None:
        """Undo :meth:`flip`, which may kill the replica. This can be repeated."""

    @abstractmethod
    def throttle(self, token: str, names: Sequence[str], percent: int) -> str:
        """Limit processes to a percentage of one processor, and name the means. This needs ``CONTROL_GROUPS``."""

    @abstractmethod
    def unthrottle(self, token: str, names: Sequence[str]) -> int:
        """Remove the limit. Return in how many periods the processes wanted more time than they got."""

    @abstractmethod
    def plan_memory(self, names: Sequence[str], mib: int) -> list[str]:
        """Return the processes on whose machines to take memory, or none if the cluster has only one machine.

        Raises:
            TargetError: so much memory cannot be taken.
        """

    @abstractmethod
    def take_memory(self, token: str, names: Sequence[str], mib: int) -> None:
        """Take memory on the machines that :meth:`plan_memory` has returned."""

    @abstractmethod
    def free_memory(self, token: str, names: Sequence[str]) -> list[int]:
        """Free the memory. Return how many MiB were held on each machine. This can be repeated."""
