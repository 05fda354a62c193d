"""The settings of one node agent."""

from __future__ import annotations

import ipaddress
import os
from dataclasses import dataclass, field
from pathlib import Path

from controlplane.base.agent_state.kubelet_files import default_pod_logs, has_kubelet
from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import split_address
from controlplane.base.processes.process import LEVELS
from controlplane.base.timing.default_timeouts import PULSE_DEAD_S
from controlplane.kube.names import check_label_key, check_label_value, check_name_subdomain, check_provider_id
from controlplane.kube.quantity import to_nano
from controlplane.network.kernel import CNI_FOLDER
from controlplane.network.plan import KUBELET_PORT
from controlplane.transport.tls import TlsFiles
from node.rules.pressure import Threshold
from node.rules.reserves import RESERVED
from node.runtime import logs
from node.runtime.cri.client import has_socket_form

__all__ = ["PROXY_MODES", "RUNTIMES", "AgentConfig", "TaintConfig", "parse_capacity", "parse_labels", "parse_taint"]

PROXY_MODES = ("userspace", "nftables")
RUNTIMES = ("process", "cri")
_TAINT_EFFECTS = ("NoSchedule", "PreferNoSchedule", "NoExecute")
_CAPACITY_KEYS = ("cpu", "memory", "pods", "ephemeral-storage")


@dataclass(frozen=True, slots=True)
class TaintConfig:
    """A taint that the Node object gets when it is created."""

    key: str
    value: str
    effect: str


@dataclass(frozen=True, slots=True)
class AgentConfig:
    """All settings of one agent.

    Attributes:
        name: the Node object's name. Each agent needs its own name, because two agents with the same name interrupt
            each other's sessions.
        endpoints: ``host:port`` of every replica, in any order.
        state_dir: the directory for pods, logs and records. An agent locks it, so that no other agent uses it.
        listen: the address of the agent's own gRPC service. Replicas call it to read logs.
        metrics_listen: the address of ``/metrics``, ``/livez`` and ``/readyz``.
        metrics_on_node_address: also serve these paths on a free port of ``host_ip``.
        labels: added to the Node's labels.
        capacity: quantities by resource name, which replace those of the machine.
        taints: set when the Node object is created.
        provider_id: the Node's ``spec.providerID``, unless it has one already.
        leave_pods: keep the pods running after SIGTERM. The next agent with this state directory adopts them.
        proxy: serve Service addresses.
        proxy_mode: ``userspace``: this process forwards connections to Services; ``nftables``: the kernel does, which
            needs root.
        api_listen: ``host:port``, an additional address for the Service of the API; empty: none.
        mounts: give each container its own file system, with volumes at their mount paths, if the machine allows it.
        pod_routes: assign the node's pod range to this host, so that other hosts on its network can connect to the
            pods. This needs root and the program ``ip``. Otherwise the host must already have these addresses, as it
            has 127.x.
        pod_network: the range of all pods of the cluster. If it is set, the agent connects its pods to those of other
            machines, and adds a route for Services; see ``controlplane.network``. This needs root.
        always_tunnel: for ``pod_network``, also use the tunnel to machines in the same subnet.
        reset_after_s: for ``pod_network``, the time after which connections to a silent machine are reset.
        cni_folder: for ``pod_network`` and ``cri``, the directory in which the runtime looks for its CNI network.
        runtime: ``process``: the agent runs containers as processes; ``cri``: containerd or CRI-O runs them.
        images: for ``process``, a directory of image archives. It may be created later. None: there are no archives.
        registries: for ``process``, the file with mirrors, credentials and certificates of registries. None: use the
            file in ``QD_REGISTRIES``, or ``/etc/quarterdeck/registries.yaml``. See ``node.images.registries``.
        cri_socket: ``unix:///PATH`` of containerd or CRI-O, for ``cri``.
        pod_logs: the directory where log collectors look for container logs; see :attr:`collected_logs`.
        kubelet_port: a second port for the kubelet's metrics; see :attr:`kubelet_listen`.
        dns_address: the address of this node's DNS server for pods with their own network; empty: ``host_ip``.
        discover: also use replicas that other replicas announce, not only ``endpoints``.
        start_alone: after a reboot, start the stateless pods even if no majority answers; see ``node.alone``.
        is_local: whether the node belongs to a local cluster.
        only_own_user: whether the agent's port and the API's Service refuse other users. For the node of a test.
        allowed_sysctls: the unsafe sysctls that pods may set, as names or patterns with ``*``.
        format_blank_devices: create a file system on the block device of a ``local`` volume if it is blank.
        shutdown_grace_s: the longest grace period of a pod when the agent stops its pods.
        shutdown_periods: grace periods by the lowest priority that they apply to. With them, pods end in the order of
            their priority; see ``node.rules.shutdown``.
        manifests: a directory of manifests of static pods; None: there are none.
        eviction: pods are evicted when the machine's available resources are below these thresholds. There are none by
            default; see ``node.kubelet.eviction``.
        reserved: the resources that pods must leave for the machine's other processes; see ``node.rules.reserves``.
        own_signals: signals for which the user has given a threshold, even one of 0. They have no default reserve.
        eviction_pod_grace_s_max: the longest grace period of a pod that is evicted for a soft threshold; below 0: the
            pod's own grace period.
        eviction_transition_s: the node's condition stays true for this long after its threshold was last met.
        log_bytes_max: a container log longer than this is rotated.
        log_files_max: the number of log files kept for each container run, including the current file.
        log_level: debug, info, warning or error.
        tls: the certificate authority, and this node's certificate and key. If set, the agent uses only TLS, both to
            replicas and on its own port.
    """

    name: str
    endpoints: tuple[str, ...]
    state_dir: Path
    listen: str = "127.0.0.1:0"
    metrics_listen: str = "127.0.0.1:0"
    labels: dict[str, str] = field(default_factory=dict)
    capacity: dict[str, str] = field(default_factory=dict)
    taints: tuple[TaintConfig, ...] = ()
    leave_pods: bool = True
    proxy: bool = True
    proxy_mode: str = PROXY_MODES[0]
    api_listen: str = ""
    mounts: bool = True
    pod_routes: bool = False
    pod_network: str = ""
    always_tunnel: bool = False
    cni_folder: Path = CNI_FOLDER
    runtime: str = "process"
    images: Path | None = None
    registries: Path | None = None
    cri_socket: str = "unix:///run/containerd/containerd.sock"
    pod_logs: Path | None = None
    dns_address: str = ""
    metrics_on_node_address: bool = False
    discover: bool = True
    shutdown_grace_s: float = 10.0
    shutdown_periods: dict[int, float] = field(default_factory=dict)
    manifests: Path | None = None
    eviction: tuple[Threshold, ...] = ()
    eviction_transition_s: float = 300.0
    eviction_pod_grace_s_max: float = 0.0
    log_bytes_max: int = logs.BYTES_MAX
    log_files_max: int = 5
    log_level: str = "info"
    tls: TlsFiles | None = None
    reserved: tuple[str, ...] = RESERVED
    own_signals: frozenset[str] = frozenset()
    provider_id: str = ""
    start_alone: bool = True
    is_local: bool = False
    only_own_user: bool = False
    kubelet_port: int | None = None
    reset_after_s: float = PULSE_DEAD_S
    allowed_sysctls: tuple[str, ...] = ()
    format_blank_devices: bool = False

    @property
    def host_ip(self) -> str:
        """The IP address that ``listen`` binds. If ``listen`` binds all addresses, this is the loopback address."""
        host = split_address(self.listen)[0]
        return "127.0.0.1" if host in {"0.0.0.0", "::", "localhost"} else host

    @property
    def _shares_host(self) -> bool:
        """Whether the agent listens on loopback, as the nodes of a local cluster do."""
        return split_address(self.listen)[0].startswith(("127.", "localhost", "::1"))

    @property
    def collected_logs(self) -> Path | None:
        """The directory of the logs for collectors. None: the logs are only in ``state_dir``."""
        if self.pod_logs is not None:
            return None if self.pod_logs == Path(os.devnull) else self.pod_logs
        if self._shares_host and self.runtime != "cri":
            return None
        return default_pod_logs()

    @property
    def kubelet_listen(self) -> str:
        """The address at which the Prometheus operator expects a kubelet's metrics. Empty: there is none."""
        is_ours = not self._shares_host and not has_kubelet()
        port = KUBELET_PORT if self.kubelet_port is None and is_ours else self.kubelet_port
        return f"{self.listen.rpartition(':')[0]}:{port}" if port else ""

    def validate(self) -> None:
        """Check every field.

        Raises:
            ConfigError: a setting is invalid. The message contains its name, its value and the allowed values.
        """
        if check_name_subdomain(self.name):
            raise ConfigError(
                f"--name {self.name!r}: want at most 253 lower-case letters, digits, '-' and '.', "
                "beginning and ending with a letter or digit"
            )
        if len({(taint.key, taint.effect) for taint in self.taints}) < len(self.taints):
            raise ConfigError("--taint: two taints have the same key and effect; remove one")
        if self.provider_id and (why := check_provider_id(self.provider_id)):
            raise ConfigError(f"--provider-id {self.provider_id[:80]!r}: {why}")
        if not self.endpoints:
            raise ConfigError("--endpoints: want at least one HOST:PORT of a control-plane replica")
        for address in (*self.endpoints, self.listen, self.metrics_listen, *filter(None, [self.api_listen])):
            split_address(address)
        if self.listen == self.metrics_listen and not self.listen.endswith(":0"):
            raise ConfigError(f"--listen and --metrics-listen are both {self.listen}: want two addresses")
        if self.shutdown_grace_s < 0:
            raise ConfigError(f"--shutdown-grace {self.shutdown_grace_s:g}: want 0 seconds or more")
        if self.eviction_transition_s < 0:
            text = f"--eviction-pressure-transition-period {self.eviction_transition_s:g}: want 0 seconds or more"
            raise ConfigError(text)
        if self.log_bytes_max < 4096:
            raise ConfigError(f"--log-max-bytes {self.log_bytes_max}: want at least 4096")
        if self.log_files_max < 1:
            raise ConfigError(f"--log-max-files {self.log_files_max}: want at least 1")
        if self.proxy_mode not in PROXY_MODES:
            raise ConfigError(f"--proxy-mode {self.proxy_mode!r}: want {' or '.join(PROXY_MODES)}")
        if self.runtime not in RUNTIMES:
            raise ConfigError(f"--runtime {self.runtime!r}: want one of {', '.join(RUNTIMES)}")
        if self.runtime == "cri" and not has_socket_form(self.cri_socket):
            raise ConfigError(f"--cri-socket {self.cri_socket!r}: want unix:///PATH, of at most 107 bytes")
        if self.runtime == "cri" and self.pod_routes:
            raise ConfigError("--pod-routes is for --runtime process: with cri, the runtime sets up the pod network")
        if self.images is not None and self.runtime == "cri":
            raise ConfigError("--images is for --runtime process: with cri the runtime has its own images")
        if self.registries is not None and self.runtime == "cri":
            raise ConfigError("--registries is for --runtime process: with cri the runtime has its own settings")
        if self.images is not None and self.images.exists() and not self.images.is_dir():
            raise ConfigError(f"--images {self.images}: is a file; give the directory that contains it")
        if self.dns_address and not _is_address(self.dns_address):
            raise ConfigError(f"--dns-address {self.dns_address!r}: want an IPv4 address of this machine")
        if self.log_level not in LEVELS:
            raise ConfigError(f"--log-level {self.log_level!r}: want one of {', '.join(LEVELS)}")
        if self.manifests is not None and not self.manifests.is_dir():
            raise ConfigError(f"--pod-manifest-path {self.manifests}: want a directory that exists")
        self._check_pod_network()
        self._check_state_dir()

    def _check_pod_network(self) -> None:
        if not 2 <= self.reset_after_s <= 3600:
            raise ConfigError(f"--reset-connections-after {self.reset_after_s:g}: want 2 to 3600 seconds")
        if not self.pod_network:
            return
        try:
            usable = not ipaddress.IPv4Network(self.pod_network).is_loopback
        except ValueError:
            usable = False
        if not usable:
            raise ConfigError(
                f"--pod-network {self.pod_network!r}: want the replicas' --cluster-cidr, a range outside 127.0.0.0/8"
            )
        if self.host_ip.startswith("127."):
            raise ConfigError(
                f"--pod-network needs --listen with an address that other machines reach, not {self.listen}"
            )
        if os.geteuid() != 0:
            raise ConfigError("--pod-network needs root")

    def _check_state_dir(self) -> None:
        path = self.state_dir
        if not path.parent.is_dir():
            raise ConfigError(f"--state-dir {path}: its parent directory does not exist; create it, or choose another")
        if path.exists() and not path.is_dir():
            raise ConfigError(f"--state-dir {path}: is a file; want a directory")
        probe = path if path.exists() else path.parent
        if not os.access(probe, os.W_OK | os.X_OK):
            raise ConfigError(f"--state-dir {path}: {probe} is not writable by this user")


def _is_address(text: str) -> bool:
    try:
        ipaddress.IPv4Address(text)
    except ValueError:
        return False
    return True


def parse_labels(pairs: tuple[str, ...]) -> dict[str, str]:
    """Parse labels, for example ``("zone=a",)`` into ``{"zone": "a"}``. Raises ConfigError."""
    labels: dict[str, str] = {}
    for pair in pairs:
        key, separator, value = pair.partition("=")
        if not separator or check_label_key(key) or check_label_value(value):
            raise ConfigError(f"--label {pair!r}: want KEY=VALUE of letters, digits, '-', '_' and '.'")
        labels[key] = value
    return labels


def parse_capacity(text: str) -> dict[str, str]:
    """Parse quantities, for example ``"cpu=4,memory=8Gi"`` into ``{"cpu": "4", "memory": "8Gi"}``. Raises
    ConfigError."""
    capacity: dict[str, str] = {}
    for pair in filter(None, text.split(",")):
        key, separator, value = pair.partition("=")
        if not separator or key not in _CAPACITY_KEYS:
            raise ConfigError(f"--capacity {pair!r}: want NAME=QUANTITY with NAME one of {', '.join(_CAPACITY_KEYS)}")
        try:
            nano = to_nano(value)
        except ValueError as error:
            raise ConfigError(f"--capacity {pair!r}: {error}") from error
        if key == "pods" and nano % 10**9:
            raise ConfigError(f"--capacity {pair!r}: want a whole number")
        if nano <= 0:
            raise ConfigError(f"--capacity {pair!r}: want more than 0")
        capacity[key] = value
    return capacity


def parse_taint(text: str) -> TaintConfig:
    """Parse a taint, such as ``"key=value:NoSchedule"`` or ``"key:NoSchedule"``. Raises ConfigError."""
    left, separator, effect = text.rpartition(":")
    key, _, value = left.partition("=")
    if not separator or effect not in _TAINT_EFFECTS or check_label_key(key) or check_label_value(value):
        raise ConfigError(f"--taint {text!r}: want KEY[=VALUE]:EFFECT with EFFECT one of {', '.join(_TAINT_EFFECTS)}")
    return TaintConfig(key=key, value=value, effect=effect)
