"""The settings of one replica, with their defaults. They are validated once at start. The command-line flags use the
same defaults.

The description of each field says its unit, and the effect of a wrong value. :meth:`ReplicaConfig.validate` checks the
relations between fields, and each relation has a test.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping, Sequence
from dataclasses import MISSING, dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from controlplane.base.errors import ConfigError
from controlplane.base.limits import MIB, QUOTA_BYTES_DEFAULT, REQUEST_BYTES_MAX
from controlplane.base.processes.options import RETENTION_DEFAULT_S, parse_retention, split_address
from controlplane.base.security.plaintext import INSECURE_FLAG, check_loopback
from controlplane.controllers.autoscaler_settings import AutoscalerSettings
from controlplane.controllers.controller_choice import ControllerChoice
from controlplane.external_etcd.config import LEASE_TTL_S, StoreConfig
from controlplane.kube.admission_plugins import parse_plugins
from controlplane.raft.config import MemberConfig, RaftConfig
from controlplane.recovery.config import BackupConfig
from controlplane.transport.ports.listener import Admits
from controlplane.transport.tls import TlsFiles

if TYPE_CHECKING:  # imports the whole gRPC server, which commands that only read settings do not need
    from controlplane.transport.server import Front

#: The defaults of the consensus module, for timers and for the log between two snapshots.
_RAFT: Final = RaftConfig()
_NAME = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")


@dataclass(frozen=True, slots=True)
class AuditConfig:
    """The settings of Kubernetes' audit log, with the names of kube-apiserver's flags.

    Attributes:
        policy_file: an audit.k8s.io/v1 Policy.
        log_path: the file. ``-`` is standard output.
        log_maxsize: size in megabytes after which a new file is started.
        log_maxbackup, log_maxage: number of old files to keep, and their maximum age in days. 0: keep all.
    """

    policy_file: Path
    log_path: str
    log_maxsize: int = 100
    log_maxbackup: int = 0
    log_maxage: int = 0

    def flags(self) -> list[str]:
        """Return the command-line flags for these settings."""
        return [
            text
            for one in fields(self)
            for text in (f"--audit-{one.name}".replace("_", "-"), str(getattr(self, one.name)))
        ]

    def validate(self) -> None:
        """Raises ConfigError if a setting is invalid."""
        if not 1 <= self.log_maxsize <= 100_000:
            raise ConfigError(f"--audit-log-maxsize {self.log_maxsize}: want 1 to 100000 megabytes")
        if self.log_maxbackup < 0 or self.log_maxage < 0:
            raise ConfigError("--audit-log-maxbackup and --audit-log-maxage: want 0 (all are kept) or more")


@dataclass(frozen=True, slots=True)
class ReplicaConfig:
    """All settings of one replica.

    Attributes:
        name: this replica's name in ``initial_cluster``.
        data_dir: folder of the log and the snapshots. Only one process at a time can lock it.
        initial_cluster: every member, including this one. Must be the same on all replicas.
        cluster_token: distinguishes clusters. Two clusters with the same token and names would communicate with each
            other.
        heartbeat_ms: interval of the leader's heartbeats. If it is too long, unnecessary elections start.
        election_ms_min, election_ms_max: a follower waits a random time between these limits before it starts an
            election. The minimum must be at least three heartbeats. Otherwise a single late heartbeat can cause an
            election.
        service_cidr: range of the Services' virtual IPs. Must not overlap cluster_cidr.
        cluster_cidr: range of the pods' addresses. Each node gets a /24 of it.
        node_heartbeat_ms: interval of the agents' heartbeats. None: half a second, and longer above 100 nodes.
        shutdown_delay_ms: how long a replica serves on after SIGTERM, while it leaves the endpoints of the Service
            ``kubernetes``. The only voting replica does not wait.
        shutdown_grace_ms: how much longer such a replica waits for its open requests, such as watches.
        grpc_front: the HTTP/2 implementation of the client port: "h2" is this project's own, and "grpcio" is the
            reference.
        snapshot_entries: number of log entries between two snapshots of a small state. A higher number means longer
            restarts, and a lower number means more disk writes.
        disk_reserve_bytes: disk space that is allocated in advance for the log. Only the flag has a default above
            0, because replicas inside a test need no reserve.
        log_level: debug, info, warning or error.
        quota_backend_bytes: size of the state at which writes that increase it are refused. As in etcd, 0 means 2 GiB
            and a negative number means no limit.
        max_request_bytes: maximum size of one write.
        auto_compaction_mode, auto_compaction_retention: how much history to keep, in the format of etcd's flags. 0
            keeps all history.
        store: the etcd cluster that holds the state. None: the replicas hold it. With an etcd cluster, ``data_dir``,
            the peer addresses and the settings of elections and snapshots are not used.
        initial_cluster_state: ``new`` founds the cluster, or returns to it. ``existing`` joins a running cluster that
            has this replica's peer address among its members. Used only at the first start with a data directory.
        join: client endpoints of replicas to ask when joining. The default is the other members of initial_cluster.
        non_voting: the replica is meant to stay a learner. It then serves all requests and can be ready, unlike a
            learner that waits for its promotion. This has no effect on a member that votes.
        tls: the certificate authority, and this member's certificate and key. Peers, clients and agents must then have
            certificates of that authority. None: connections are not encrypted, and every client that reaches a port is
            trusted.
        insecure_without_tls: whether a replica without ``tls`` may use addresses outside loopback.
        admits: decides whether the ports for clients and peers serve a connection. None: they serve every one.
        accept_tokens: whether clients may use a service account's token instead of a certificate. Then clients without
            a certificate can complete the TLS handshake of the client and HTTP ports, but all their requests without a
            valid token are refused. Only with the front "h2".
        dial: pairs of a peer's address and the address to connect to instead, both ``host:port``. For a proxy or a
            tunnel.
        listen_peer, listen_client, listen_metrics: the addresses to bind, if this replica's addresses in
            ``initial_cluster`` do not belong to this machine. Empty: bind the addresses in ``initial_cluster``.
        backup: where to save scheduled snapshots and archive the log. None: there are no backups.
        encryption_provider_config: an EncryptionConfiguration for the objects in the store. Must be the same on all
            replicas. A replica does not start without the keys that the objects need.
        lost_encryption_keys: the keys, as ``PROVIDER:NAME``, without which the replica starts all the same.
        audit: which requests to record, and where. None: only the logger ``quarterdeck.audit`` records them.
        cloud_provider: the provider whose controllers run while this replica leads: ``local`` or ``MODULE:CLASS``.
            Empty: none. Must be the same on all replicas.
        cloud_config: the provider's configuration file.
        local_folder: the folder of a local cluster, which records whether anybody but its owner has access. None: the
            replica belongs to a machine or a manual setup.
        controllers: the controllers that run, in the format of kube-controller-manager's flag.
        disable_admission_plugins: the admission plugins that do not run, in the format of kube-apiserver's flag.
        scheduler: whether the built-in scheduler assigns pods to nodes.
        pod_autoscaler: the timers and the tolerance of HorizontalPodAutoscalers.
    """

    name: str
    data_dir: Path
    initial_cluster: tuple[MemberConfig, ...]
    cluster_token: str = "quarterdeck"  # noqa: S105 - a name, not a secret
    heartbeat_ms: int = _RAFT.heartbeat_ms
    election_ms_min: int = _RAFT.election_min_ms
    election_ms_max: int = _RAFT.election_max_ms
    service_cidr: str = "127.96.0.0/16"
    cluster_cidr: str = "127.128.0.0/16"
    node_heartbeat_ms: int | None = None
    shutdown_delay_ms: int = 0
    grpc_front: Front = "h2"
    snapshot_entries: int = _RAFT.snapshot_entries
    log_level: str = "info"
    quota_backend_bytes: int = QUOTA_BYTES_DEFAULT
    max_request_bytes: int = REQUEST_BYTES_MAX
    auto_compaction_mode: str = "periodic"
    auto_compaction_retention: str = f"{RETENTION_DEFAULT_S // 60}m"
    store: StoreConfig | None = None
    initial_cluster_state: str = "new"
    join: tuple[str, ...] = ()
    tls: TlsFiles | None = None
    accept_tokens: bool = False
    dial: tuple[tuple[str, str], ...] = ()
    listen_peer: str = ""
    listen_client: str = ""
    listen_metrics: str = ""
    backup: BackupConfig | None = None
    encryption_provider_config: Path | None = None
    lost_encryption_keys: tuple[str, ...] = ()
    audit: AuditConfig | None = None
    cloud_provider: str = ""
    cloud_config: Path | None = None
    controllers: str = "*"
    scheduler: bool = True
    non_voting: bool = False
    disable_admission_plugins: str = ""
    pod_autoscaler: AutoscalerSettings = AutoscalerSettings()  # noqa: RUF009 - it is frozen
    disk_reserve_bytes: int = 0
    store_lease_s: int = LEASE_TTL_S
    insecure_without_tls: bool = False
    admits: Admits | None = None
    shutdown_grace_ms: int = 0
    local_folder: Path | None = None

    @property
    def me(self) -> MemberConfig:
        """This replica's own entry in the initial cluster."""
        return next(member for member in self.initial_cluster if member.name == self.name)

    @property
    def own_dir(self) -> Path | None:
        """The data directory, which a replica on etcd need not have."""
        return None if self.store is not None and self.data_dir == Path() else self.data_dir

    def join_flags(self) -> list[str]:
        """Return flags for all shared settings that differ from the defaults. The leader uses its own settings, so a
        new replica needs the same ones. Certificate files are not included, because each replica has its own."""
        flags = self.pod_autoscaler.flags()
        for name in _SHARED:
            if (value := getattr(self, name)) != DEFAULTS[name]:
                flags += [f"--{name.replace('_', '-')}", str(value)]
        if not self.scheduler:
            flags.append("--no-scheduler")
        if self.accept_tokens:
            flags.append("--accept-tokens")
        if self.insecure_without_tls:
            flags.append(INSECURE_FLAG)
        if self.encryption_provider_config is not None:
            flags += ["--encryption-provider-config", str(self.encryption_provider_config)]
        if self.lost_encryption_keys:
            flags += ["--lost-encryption-keys", ",".join(self.lost_encryption_keys)]
        if self.audit is not None:
            flags += self.audit.flags()
        if self.cloud_config is not None:
            flags += ["--cloud-config", str(self.cloud_config)]
        return [*flags, *(self.backup.flags() if self.backup is not None else ())]

    def validate(self) -> None:
        """Check every field and the relations between them.

        Raises:
            ConfigError: names the setting, its value and the allowed values.
        """
        names = [member.name for member in self.initial_cluster]
        if len(names) != len(set(names)):
            raise ConfigError(f"initial cluster: a name appears twice in {', '.join(names)}")
        if self.name not in names:
            raise ConfigError(f"name {self.name!r} is not in the initial cluster ({', '.join(names)})")
        addresses = [address for m in self.initial_cluster for address in (m.peer, m.client, m.metrics)]
        for address in addresses:
            split_address(address)
        if len(addresses) != len(set(addresses)):
            raise ConfigError(f"initial cluster: an address appears twice in {', '.join(addresses)}")
        for name in names:
            if not _NAME.fullmatch(name):
                raise ConfigError(f"name {name!r}: want lower-case letters, digits and '-', at most 63, such as r1")
        if not 5 <= self.heartbeat_ms <= 10_000:
            raise ConfigError(f"heartbeat {self.heartbeat_ms} ms: want 5 to 10000")
        if self.election_ms_min < 3 * self.heartbeat_ms:
            raise ConfigError(
                f"election minimum {self.election_ms_min} ms: "
                f"want at least three heartbeats ({3 * self.heartbeat_ms} ms)"
            )
        if self.election_ms_max <= self.election_ms_min:
            raise ConfigError(f"election maximum {self.election_ms_max} ms: want more than {self.election_ms_min} ms")
        if self.initial_cluster_state not in ("new", "existing"):
            raise ConfigError(f"initial cluster state {self.initial_cluster_state!r}: want new or existing")
        others = [*(address for pair in self.dial for address in pair), *self.join]
        others += filter(None, (self.listen_peer, self.listen_client, self.listen_metrics))
        for address in others:
            split_address(address)
        if self.tls is None and not self.insecure_without_tls:
            check_loopback([*addresses, *others])
        if self.join and self.initial_cluster_state == "new":
            raise ConfigError("--join needs --initial-cluster-state existing: it adds a member to a running cluster")
        if self.non_voting and self.store is not None:
            raise ConfigError("--non-voting is for replicas that hold the state; with --store, no replica votes")
        service, cluster = _network("service", self.service_cidr), _network("cluster", self.cluster_cidr)
        if service.overlaps(cluster):
            raise ConfigError(f"service range {service} overlaps the pods' {cluster}: choose two separate ranges")
        if cluster.prefixlen > 24:
            raise ConfigError(f"cluster range {cluster}: want a /24 or wider, because each node gets a /24")
        if self.node_heartbeat_ms is not None and not 100 <= self.node_heartbeat_ms <= 60_000:
            raise ConfigError(f"node heartbeat {self.node_heartbeat_ms} ms: want 100 to 60000")
        if not 0 <= self.shutdown_delay_ms <= 10_000:
            raise ConfigError(f"shutdown delay {self.shutdown_delay_ms} ms: want 0 to 10000")
        if not 0 <= self.shutdown_grace_ms <= 60_000:
            raise ConfigError(f"shutdown grace {self.shutdown_grace_ms} ms: want 0 to 60000")
        if not 1 <= self.max_request_bytes <= 3 * MIB:
            # A log entry and a gRPC message of a replica may have 4 MiB, including the data around the request.
            raise ConfigError(f"request limit {self.max_request_bytes} bytes: want 1 to {3 * MIB} (3 MiB)")
        parse_retention(self.auto_compaction_mode, self.auto_compaction_retention)
        if self.backup is not None:
            self.backup.validate()
            if self.own_dir is None:
                raise ConfigError("--archive needs --data-dir, in which it prepares snapshots")
        if self.audit is not None:
            self.audit.validate()
        ControllerChoice.parse(self.controllers)
        parse_plugins(self.disable_admission_plugins)
        if not 1 <= self.store_lease_s <= 60:
            raise ConfigError(f"--store-lease-s {self.store_lease_s}: want 1 to 60")
        if self.disk_reserve_bytes < 0:
            raise ConfigError(f"--disk-reserve-bytes {self.disk_reserve_bytes}: want 0 or more")
        if self.snapshot_entries < 100:
            raise ConfigError(f"snapshot entries {self.snapshot_entries}: want at least 100")


#: The default value of each field that has one, by name.
DEFAULTS: Final[Mapping[str, Any]] = {
    field.name: field.default for field in fields(ReplicaConfig) if field.default is not MISSING
}
#: Settings that must be the same on all replicas.
_SHARED: Final = (
    "heartbeat_ms",
    "election_ms_min",
    "election_ms_max",
    "service_cidr",
    "cluster_cidr",
    "node_heartbeat_ms",
    "grpc_front",
    "snapshot_entries",
    "quota_backend_bytes",
    "max_request_bytes",
    "cloud_provider",
    "controllers",
    "disable_admission_plugins",
    "auto_compaction_mode",
    "auto_compaction_retention",
)
#: The beginnings of the other shared settings.
_SHARED_GROUPS: Final = (
    "accept_tokens",
    "archive",
    "audit_",
    "cloud_config",
    "encryption_provider_config",
    "horizontal_pod_autoscaler_",
    "insecure_without_tls",
    "lost_encryption_keys",
    "scheduler",
)


def is_shared_flag(flag: str) -> bool:
    """Whether :meth:`ReplicaConfig.join_flags` passes the flag with this name to new replicas."""
    name = flag.removeprefix("--").removeprefix("no-").replace("-", "_")
    return name in _SHARED or name.startswith(_SHARED_GROUPS)


def parse_initial_cluster(text: str) -> tuple[MemberConfig, ...]:
    """Parse ``r1=PEER@CLIENT@METRICS,r2=...``.

    Raises:
        ConfigError: shows the invalid part and the expected format.
    """
    members = []
    for part in text.split(","):
        name, separator, rest = part.strip().partition("=")
        addresses = rest.split("@")
        if not separator or len(addresses) != 3:
            raise ConfigError(f"initial cluster: {part!r}: want NAME=PEER@CLIENT@METRICS, each address HOST:PORT")
        members.append(MemberConfig(name, *addresses))
    return tuple(members)


def parse_dial(texts: Sequence[str]) -> tuple[tuple[str, str], ...]:
    """Parse pairs of the form ``PEER=INSTEAD``, both ``host:port``. Raises ConfigError."""
    pairs = []
    for text in texts:
        peer, separator, instead = text.partition("=")
        if not separator:
            raise ConfigError(f"--dial {text!r}: want PEER=INSTEAD, each HOST:PORT")
        pairs.append((peer, instead))
    return tuple(pairs)


def _network(what: str, cidr: str) -> ipaddress.IPv4Network:
    try:
        return ipaddress.IPv4Network(cidr)
    except ValueError as error:
        raise ConfigError(f"{what} range {cidr!r}: {error}; want an IPv4 network such as 127.96.0.0/16") from error
