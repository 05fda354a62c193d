"""A cluster on other machines, known only by its endpoints and broken through the chaos agents of those machines.

Each operation becomes an order to the agent that manages the process. Every order has a deadline, which is renewed
while this program runs. After this program has ended, the agents undo its orders at their deadlines.

Calls block for a network round trip, where those of a local cluster block for a system call.
"""

from __future__ import annotations

import secrets
import signal
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import grpc

from chaos.cluster.driver import LOG_TAIL_BYTES, NO_MACHINES, Capability, ClusterDriver, ProcessControl
from chaos.cluster.undo import FaultError, ImpossibleError
from controlplane.base.errors import ConfigError
from controlplane.local.processes import ProcessError
from controlplane.pb.quarterdeck.v1 import chaos_pb2 as pb
from controlplane.pb.quarterdeck.v1.chaos_pb2_grpc import ChaosAgentStub
from controlplane.qd.local_cluster.spec import ClusterSpec, NodeSpec, ReplicaSpec
from controlplane.transport.tls import Reloader

if TYPE_CHECKING:
    from controlplane.local.pki import Pki

__all__ = ["RemoteCluster"]

_TIMEOUT_S: Final = 40.0
_DEADLINE_MS: Final = 60_000
_RENEW_S: Final = 15.0
_FRESH_S: Final = 0.1
#: Faults that chaos agents can inject. The value is the agent's act that the fault needs besides killing, starting and
#: API calls; empty if it needs no other act.
_BY_AGENTS: Final[Mapping[str, str]] = {
    "kill": "", "stop": "", "pause": "", "node-death": "", "zone-loss": "", "compact": "", "scale": "", "rollout": "",
    "drain": "", "rolling-restart": "", "cpu-throttle": "throttle", "disk-error": "", "disk-full": "",
    "lose-unsynced": "", "tear": "", "pod-add": "", "poison": "", "snapshot-cut": "", "move-leader": "",
    "flip": "flip", "memory-pressure": "memory",
}  # fmt: skip
#: Reasons why agents cannot inject the other faults.
_LINKS: Final = "chaos agents cannot change links, which involve other machines"
_START: Final = "a chaos agent starts a process only with the command in its configuration"
_NOT_BY_AGENTS: Final[Mapping[str, str]] = {
    **dict.fromkeys(("partition", "loss", "latency", "bandwidth", "reset", "slow-close", "flapping"), _LINKS),
    **dict.fromkeys(
        ("clock-step", "clock-skew", "monotonic-jump", "member-replace", "member-remove", "member-add", "node-add"),
        _START,
    ),
    **dict.fromkeys(("kubelet-add", "kubelet-kill", "kubelet-cut-off", "autoscaled-app"), _START),
    **dict.fromkeys(("tenant", "flood", "dns-flood", "crowd", "disconnect"), "chaos agents do not generate load"),
    "lose-control-plane": "chaos agents do not destroy data",
    **dict.fromkeys(
        ("kill-manager", "pause-manager", "kill-binding", "spin-binding"), "chaos agents do not send signals to "
                                                                           "manager processes"
    ),
}  # fmt: skip
_REFUSALS: Final = {
    **NO_MACHINES,
    Capability.SIGNAL_PODS: "processes on other machines cannot receive signals from here",
    Capability.MEASURE_PROCESSES: "chaos agents do not measure processes",
    Capability.DATA_FILES: "chaos agents can tear only the log; to damage a snapshot, use flip (where: snapshot)",
    Capability.RESTART_AGENTS: (
        "chaos agents do not report the port that shows whether a node's agent serves; use replicas"
    ),
    Capability.OTHER_RELEASE: (
        "chaos agents start a process only with the command in its configuration, not as another release"
    ),
    Capability.HOST_PROGRAMS: "run this on the cluster's machine",
}

T = TypeVar("T")


class RemoteCluster(ClusterDriver, ProcessControl):
    """The processes of one cluster, accessed through the chaos agents of its machines. Close it after use.

    Args:
        root: a local folder for the files of runs: histories, reports and the undo list.
        agents: ``host:port`` of every chaos agent.
        credentials: credentials of an administrator.

    Raises:
        ConfigError: an agent does not answer or refuses, or two agents report the same process.
    """

    def __init__(self, root: Path, agents: Sequence[str], credentials: Reloader) -> None:
        self.root = root
        self._credentials = credentials
        self._channels = [grpc.secure_channel(agent, credentials.channel_credentials()) for agent in agents]
        self._agents = dict(zip(agents, (ChaosAgentStub(channel) for channel in self._channels), strict=True))
        self._seen: tuple[float, dict[str, pb.ChaosProcess]] = (0.0, {})
        self._of: dict[str, str] = {}
        #: Act -> the reason why an agent cannot do it on its machine.
        self._cannot: dict[str, str] = {}
        #: Active orders of this program, by id.
        self._orders: dict[str, pb.ChaosOrder] = {}
        self._lock = threading.Lock()
        self._closed = threading.Event()
        try:
            found = self._look(fresh=True)
        except FaultError as error:
            self.close()
            raise ConfigError(str(error)) from error
        self._spec = _spec(found)
        root.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._renewing = threading.Thread(target=self._renew, name="chaos-renew", daemon=True)
        self._renewing.start()

    def close(self) -> None:
        """Close the connections. The agents undo active orders at their deadlines at the latest."""
        self._closed.set()
        for channel in self._channels:
            channel.close()

    # -- ClusterDriver -----------------------------------------------------------------------------------------------

    def refusal(self, capability: Capability) -> str | None:
        return _REFUSALS.get(capability)

    def fault_refusal(self, fault: str) -> str | None:
        if fault in _BY_AGENTS:
            return self._cannot.get(_BY_AGENTS[fault])
        why = _NOT_BY_AGENTS.get(fault, "chaos agents do not support it")
        return f"{why}: run it on the machine of the cluster"

    @property
    def spec(self) -> ClusterSpec:
        return self._spec

    @property
    def names(self) -> list[str]:
        return [replica.name for replica in self._spec.replicas] + [node.name for node in self._spec.nodes]

    @property
    def pki(self) -> Pki:
        raise ImpossibleError("this needs the cluster's certificates: run it on the machine of the cluster")

    def credentials(self) -> Reloader | None:
        return self._credentials

    def environment(self) -> dict[str, str]:
        """Return no variables, so that commands use the user's own kubeconfig."""
        return {}

    async def shared_address(self, timeout_s: float) -> str | None:
        return None

    def expiry_options(self) -> list[str]:
        files = self._credentials.files
        paths = [str(path.absolute()) for path in (files.ca, files.cert, files.key)]
        return ["--agents", *self._agents, "--tls", *paths]

    def running(self) -> list[str]:
        return [name for name, process in self._look().items() if process.pid]

    def check_alive(self, names: Sequence[str]) -> None:
        running = self.running()
        for name in names:
            if name not in running:
                raise ProcessError(f"its agent reports that {name} ended; the log is on its machine")

    def pods_by_node(self) -> Mapping[str, Mapping[str, Sequence[int]]]:
        return {
            process.name: {uid: list(groups.groups) for uid, groups in process.pods.items()}
            for process in self._look().values()
            if process.kind == "node"
        }

    def pod_containers(self) -> Mapping[str, Mapping[str, int]]:
        return {}

    def log_paths(self) -> list[Path]:
        return []

    def log_tail(self, name: str, lines: int = 8, bytes_max: int = LOG_TAIL_BYTES) -> str:
        """Say where the log is, because agents do not send logs."""
        return self.log_place(name)

    def start(self, name: str) -> None:
        self._heal(name, {"kill", "stop", "kill-with-pods"})
        if self.pid(name) is None:
            self._order(name, "start")

    def process_control(self) -> ProcessControl:
        return self

    # -- ProcessControl ----------------------------------------------------------------------------------------------

    def pid(self, name: str) -> int | None:
        found = self._look().get(name)
        return found.pid or None if found is not None else None

    def state(self, name: str) -> str:
        found = self._look(fresh=True).get(name)
        return found.state if found is not None and found.state else "gone"

    def log_place(self, name: str) -> str:
        return f"(the log of {name} is on its machine)"

    def stop(self, name: str) -> bool:
        self._heal(name, {"pause"})
        return bool(self._order(name, "stop")) if name in self.running() else False

    def kill(self, name: str, signum: signal.Signals = signal.SIGKILL) -> bool:
        self._agent(name)  # refuses an unknown name
        acts = {signal.SIGKILL: "kill", signal.SIGTERM: "stop", signal.SIGSTOP: "pause"}
        if signum == signal.SIGCONT:
            return self._heal(name, {"pause"}) > 0
        if self.pid(name) is None:
            return False
        self._order(name, acts[signum])
        return True

    def kill_node(self, name: str) -> int:
        return self._order(name, "kill-with-pods")

    def arm(self, name: str, spec: str) -> bool:
        self._heal(name, {"failpoints"})
        if spec:
            self._order(name, "failpoints", failpoints=spec)
        return True

    def cut_tail(self, name: str, keep: float) -> int:
        return self._order(name, "cut-tail", keep=keep)

    def flip(self, name: str, where: str, place: int, bit: int) -> str:
        offset = self._order(name, "flip", where=where, place=place, bit=bit)
        return f"{where} at {offset}"

    def flip_back(self, name: str) -> None:
        self._heal(name, {"flip"})

    def throttle(self, token: str, names: Sequence[str], percent: int) -> str:
        for name in names:
            self._order(name, "throttle", order_id=f"{token}-{name}", percent=percent)
        return "control group, by an agent"

    def unthrottle(self, token: str, names: Sequence[str]) -> int:
        return sum(self._heal_order(f"{token}-{name}", name) for name in names)

    def plan_memory(self, names: Sequence[str], mib: int) -> list[str]:
        """Without names, return one process of each agent."""
        first_of: dict[str, str] = {}
        for name, agent in self._of.items():
            first_of.setdefault(agent, name)
        return list(names or first_of.values())

    def take_memory(self, token: str, names: Sequence[str], mib: int) -> None:
        for name in names:
            self._order(name, "memory", order_id=f"{token}-{name}", mib=mib)

    def free_memory(self, token: str, names: Sequence[str]) -> list[int]:
        return [self._heal_order(f"{token}-{name}", name) for name in names]

    # -- orders ----------------------------------------------------------------------------------------------------

    def _order(self, name: str, act: str, *, order_id: str = "", **fields: Any) -> int:
        order = pb.ChaosOrder(
            id=order_id or f"{act}-{name}-{secrets.token_hex(4)}", process=name, act=act, deadline_ms=_DEADLINE_MS,
            **fields,
        )  # fmt: skip
        agent = self._agent(name)
        if act not in {"start", "cut-tail"}:
            with self._lock:
                self._orders[order.id] = order
        done: pb.ChaosStruck = self._call(agent, lambda stub: stub.Strike(order, timeout=_TIMEOUT_S))
        self._seen = (0.0, {})
        return int(done.count)

    def _heal(self, name: str, acts: set[str]) -> int:
        """Undo all active orders of these kinds on the process, including those of other programs."""
        agent = self._agent(name)
        described = self._call(agent, lambda stub: stub.Describe(pb.ChaosDescribeRequest(), timeout=_TIMEOUT_S))
        found = [order.id for order in described.orders if order.process == name and order.act in acts]
        for order_id in found:
            self._heal_order(order_id, name)
        return len(found)

    def _heal_order(self, order_id: str, name: str) -> int:
        with self._lock:
            self._orders.pop(order_id, None)
        request = pb.ChaosHealRequest(id=order_id)
        answer = self._call(self._agent(name), lambda stub: stub.Heal(request, timeout=_TIMEOUT_S))
        self._seen = (0.0, {})
        return int(answer.count)

    def _renew(self) -> None:
        """Renew all active orders regularly. This runs in its own thread, because the event loop may be too busy to
        meet the deadlines."""
        while not self._closed.wait(_RENEW_S):
            with self._lock:
                orders = list(self._orders.values())
            for order in orders:
                # The order is marked as a renewal, so that an agent does not carry out an order again that was undone
                # meanwhile.
                again = pb.ChaosOrder()
                again.CopyFrom(order)
                again.renew = True
                try:
                    self._agents[self._of[order.process]].Strike(again, timeout=_TIMEOUT_S)
                except grpc.RpcError:
                    # The order was undone, or its agent is not reachable. In the second case the agent undoes the order
                    # at the deadline, and the next order to that agent fails.
                    pass

    def _look(self, *, fresh: bool = False) -> dict[str, pb.ChaosProcess]:
        at_s, seen = self._seen
        if not fresh and time.monotonic() - at_s < _FRESH_S:
            return seen
        found: dict[str, pb.ChaosProcess] = {}
        for address in self._agents:
            described = self._call(address, lambda stub: stub.Describe(pb.ChaosDescribeRequest(), timeout=_TIMEOUT_S))
            self._cannot |= {act: f"{described.machine}: {why}" for act, why in described.impossible.items()}
            for process in described.processes:
                if self._of.setdefault(process.name, address) != address:
                    raise FaultError(
                        f"{process.name} is configured at two agents, {address} and {self._of[process.name]}"
                    )
                found[process.name] = process
        self._seen = (time.monotonic(), found)
        return found

    def _agent(self, name: str) -> str:
        if name not in self._of:
            raise ConfigError(f"no agent has a process {name!r}; there are: {', '.join(self._of)}")
        return self._of[name]

    def _call(self, address: str, call: Callable[[Any], T]) -> T:
        try:
            return call(self._agents[address])
        except grpc.RpcError as error:
            details = getattr(error, "details", lambda: "no answer")()
            raise FaultError(f"chaos agent {address}: {details}") from error


def _spec(found: Mapping[str, pb.ChaosProcess]) -> ClusterSpec:
    replicas = sorted((p.name, p.endpoint) for p in found.values() if p.kind == "replica")
    if not replicas:
        raise ConfigError("no chaos agent has a replica in its configuration")
    return ClusterSpec(
        port_base=0, token="", service_cidr="", cluster_cidr="", tls=True,
        replicas=tuple(ReplicaSpec(name, endpoint, endpoint, endpoint) for name, endpoint in replicas),
        nodes=tuple(NodeSpec(name, "", "") for name in sorted(p.name for p in found.values() if p.kind == "node")),
    )  # fmt: skip
