"""The settings of a machine. They are saved in the machine's folder, so a restart needs no flags.

Layout::

    /var/lib/quarterdeck/     0700; without root: $XDG_DATA_HOME/quarterdeck, or ~/.local/share/quarterdeck
      machine.json            the settings; written when the machine founds or joins a cluster
      cluster-settings.json   the settings that all machines share (``cluster_settings``)
      pki/                    certificates, in the layout of ``qd certs``; ``ca.key`` only if there is a replica
      replica/  node/         log and snapshots of the replica; state of the agent
      backups/  outbox/       snapshots and keys; their encrypted copy for other machines (``backups``)
      settings-trial/         the old settings, until the machine serves with changed ones (``trial``)
      run/  log/              records and output of the two processes
      lock                    held by the command that manages the processes

A setting on the command line or in the configuration file replaces only that saved one, also within the lists of flags
(``flags``). Settings that were fixed when the cluster was founded cannot change.

A machine uses six consecutive ports: join server, clients, HTTP, peers, the agent, the agent's HTTP.
"""

from __future__ import annotations

import argparse
import hashlib
import ipaddress
import json
import os
import re
import socket
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final, Self

import psutil

from controlplane.base.errors import ConfigError
from controlplane.base.files.presence import exists, is_file
from controlplane.base.processes.options import split_address
from controlplane.base.security import identity
from controlplane.base.security.pki import write_private
from controlplane.kube.encoding.config_file import read_settings
from controlplane.local.pki import ADMIN, FOLDER, Pki
from controlplane.qd.machine.cluster_settings import PROXY_MODES, RETIRED, ClusterSettings
from controlplane.qd.machine.flags import merge_flags, remove_flags
from controlplane.replica.config import DEFAULTS
from controlplane.transport.tls import TlsFiles

__all__ = [
    "PORT",
    "MachineSettings",
    "backups_of",
    "default_folder",
    "entrance_beside",
    "flag_value",
    "own_address",
    "own_name",
    "read_file",
    "split_options",
]

PORT: Final = 7409
_PORTS: Final = 6
#: Format 2 adds ``stop_pods``. A file without it keeps format 1, which 0.9.0 reads.
_FORMAT: Final = 2
#: A file of its own, because older releases refuse a ``machine.json`` with unknown keys.
_SHARED_FILE: Final = "cluster-settings.json"
_NAME: Final = re.compile(r"[a-z0-9]([-a-z0-9]{0,45}[a-z0-9])?")
#: Names that every replica has in its certificate.
_EVERYBODY: Final = ("localhost", "kubernetes")
_FILE_BYTES_MAX: Final = 64 * 1024
_DEPTH_MAX: Final = 8
#: The time that an agent needs to stop, in addition to the time of its pods.
_AGENT_END_S: Final = 10.0
_STOP_S_MAX: Final = 86_400.0


@dataclass(frozen=True, slots=True)
class MachineSettings:
    """All settings of a machine.

    Attributes:
        name: the name of its replica and of its node.
        address: the address at which other machines reach it, without port.
        port: the first of its ports.
        replica, node: whether it has a replica, and whether it is a node.
        cluster_token, cluster_cidr, service_cidr: settings of the cluster, fixed when it was founded.
        cluster_flags: additional flags that all replicas of the cluster use, if this machine has joined one.
        endpoints: client ports of other replicas. Empty on the machine that founded the cluster.
        leave_pods: whether the pods keep running when the machine's command stops.
        replica_args, node_args: additional arguments for the command lines of the two processes.
        started: whether the replica has ever had data in its folder.
        kubelet: Kubernetes' kubelet runs the node. In place of an agent, the machine runs only the pod network.
        non_voting: its replica has joined as one that serves the API, but does not vote.
        cluster: the other settings of the cluster. To change one, the user gives it on every machine.
    """

    name: str
    address: str
    port: int = PORT
    replica: bool = True
    node: bool = True
    cluster_token: str = ""
    cluster_cidr: str = ""
    service_cidr: str = DEFAULTS["service_cidr"]
    cluster_flags: tuple[str, ...] = ()
    endpoints: tuple[str, ...] = ()
    leave_pods: bool = True
    replica_args: tuple[str, ...] = ()
    node_args: tuple[str, ...] = ()
    started: bool = False
    cluster: ClusterSettings = field(default_factory=ClusterSettings)
    kubelet: bool = False
    non_voting: bool = False

    def at(self, offset: int) -> str:
        """Return ``host:port`` of one of the machine's ports."""
        return (
            f"[{self.address}]:{self.port + offset}" if ":" in self.address else f"{self.address}:{self.port + offset}"
        )

    @property
    def entrance(self) -> str:
        """The address of the join server."""
        return self.at(0)

    @property
    def client(self) -> str:
        return self.at(1)

    @property
    def http(self) -> str:
        return self.at(2)

    @property
    def peer(self) -> str:
        return self.at(3)

    @property
    def agent(self) -> str:
        return self.at(4)

    @property
    def agent_http(self) -> str:
        return self.at(5)

    @property
    def cluster_digest(self) -> str:
        """A public name of the cluster. A cluster that is restored on new machines gets another one."""
        return hashlib.sha256(self.cluster_token.encode()).hexdigest()[:16]

    @property
    def serving(self) -> tuple[str, ...]:
        """The addresses that the other machines must reach."""
        found = (self.entrance, self.client, self.http, self.peer) if self.replica else ()
        return (*found, self.agent) if self.node else found

    @property
    def identities(self) -> list[identity.Identity]:
        """The holders of this machine's certificates."""
        return [identity.member(self.name), ADMIN] * self.replica + [identity.node(self.name)] * self.node

    @property
    def entrances(self) -> list[str]:
        """The addresses of the other machines' join servers."""
        return list(map(entrance_beside, self.endpoints))

    @property
    def replicas(self) -> list[str]:
        """The client ports of all known replicas, with this machine's own first."""
        return list(dict.fromkeys([*([self.client] if self.replica else []), *self.endpoints]))

    @property
    def replica_grace_s(self) -> float:
        """The additional time that the replica may take to stop. It reports an invalid flag itself."""
        grace_ms = flag_value(self.replica_args, "--shutdown-grace-ms") or ""
        return min(_STOP_S_MAX, float(grace_ms) / 1000) if grace_ms.isdecimal() else 0.0

    @property
    def agent_stop_s(self) -> float:
        """The time that the agent may take to stop with its pods. Pods of each priority group have their own grace
        period."""
        flags = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
        flags.add_argument("--shutdown-grace", type=float, default=10.0)
        flags.add_argument("--shutdown-grace-by-priority", default="")
        try:
            said, _ = flags.parse_known_args(self.node_args)
            grace_s: float = said.shutdown_grace
            periods = [
                float(one.partition("=")[2]) for one in said.shutdown_grace_by_priority.split(",") if one.strip()
            ]
        except argparse.ArgumentError, ValueError:  # the agent reports the invalid flag, and runs no pods
            return _AGENT_END_S
        wanted_s = grace_s + sum(periods or [grace_s]) + _AGENT_END_S
        return min(_STOP_S_MAX, wanted_s)  # in this order, min() returns the limit if wanted_s is NaN

    def validate(self) -> None:
        """Raises ConfigError, which names the invalid setting and the allowed values."""
        if not _NAME.fullmatch(self.name) or self.name in _EVERYBODY:
            raise ConfigError(
                f"name {self.name!r}: must have at most 47 lower-case letters, digits and '-', such as machine-1"
            )
        if not _is_host(self.address):
            raise ConfigError(
                f"address {self.address!r}: must be an address or host name of this machine, without a port"
            )
        if self.address in ("0.0.0.0", "::"):
            raise ConfigError(f"address {self.address}: must be the address that other machines connect to")
        if not self.replica and not self.node:
            raise ConfigError("this machine has neither a control-plane replica nor a node, so there is nothing to run")
        if self.kubelet and not self.leave_pods:
            raise ConfigError("--stop-pods is for agents: the pods of a kubelet always keep running")
        if not 1 <= self.port <= 65_535 - _PORTS:
            raise ConfigError(f"port {self.port}: must be 1 to {65535 - _PORTS}; it is the first of {_PORTS}")

    # -- the saved file ----------------------------------------------------------------------------------------------

    def save(self, folder: Path) -> None:
        """Save the settings in the folder. Raises ConfigError if the file cannot be written."""
        own = {key: value for key, value in asdict(self).items() if key != "cluster"}
        # 0.9.0 saved "leave_pods": false also if nobody had asked for it, so that choice needs a key of its own.
        own["stop_pods"] = not self.leave_pods
        own["leave_pods"] = self.leave_pods and not self.kubelet
        # Older releases refuse these keys, and should do so only where they matter.
        for key in ("kubelet", "non_voting", "stop_pods"):
            if not own[key]:
                del own[key]
        write_private(folder / _SHARED_FILE, json.dumps(self.cluster.encode(), indent=1).encode())
        version = _FORMAT if "stop_pods" in own else 1
        write_private(folder / "machine.json", json.dumps({"version": version, **own}, indent=1).encode())

    @classmethod
    def load(cls, folder: Path) -> Self | None:
        """Load the settings in a folder. Return None if no machine there has founded or joined a cluster.

        Raises:
            ConfigError: the file cannot be read, or a newer version wrote it.
        """
        path = folder / "machine.json"
        try:
            raw: dict[str, Any] = json.loads(path.read_bytes())
            if (version := raw.pop("version")) > _FORMAT:
                raise ConfigError(
                    f"{path}: this file has format version {version}, but this program reads only up to {_FORMAT}; "
                    "use the newer program"
                )
            values: dict[str, Any] = {key: tuple(v) if isinstance(v, list) else v for key, v in raw.items()}
            values["leave_pods"] = not values.pop("stop_pods", False)
            path = folder / _SHARED_FILE
            return cls(**values, cluster=ClusterSettings.decode(json.loads(path.read_bytes()) if exists(path) else {}))
        except FileNotFoundError:
            return None
        except OSError as error:
            raise ConfigError(f"cannot read {path}: {error.strerror}") from error
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise ConfigError(f"{path} is damaged: {error}") from error

    def replica_flag(self, flag: str) -> str | None:
        """Return the value that the owner has given to a flag of the replica, here or before this machine joined."""
        return flag_value([*self.cluster_flags, *self.replica_args], flag)

    def changed(self, words: Mapping[str, Any]) -> Self:
        """Return the settings with new values from the command line or the configuration file. Raises ConfigError if a
        setting cannot change."""
        own, shared = split_options(words)
        for key in ("name", "cluster_cidr", "service_cidr"):
            if own.get(key, getattr(self, key)) != getattr(self, key):
                raise ConfigError(
                    f"{key.replace('_', '-')} was set to {getattr(self, key)} when this machine started or joined "
                    f"its cluster, and cannot be changed to {own[key]}"
                )
        cluster = ClusterSettings.decode(self.cluster.encode() | shared)
        # A saved flag for the same setting would override the option.
        outdated = [f"--{key.replace('_', '-')}" for key, value in shared.items() if value is not True]
        removed = {key: [*words.get(f"remove_{key}", ()), *outdated] for key in ("replica_args", "node_args")}
        for key, names in removed.items():
            own[key] = merge_flags(remove_flags(getattr(self, key), names), own.get(key, ()))
        flags = remove_flags(self.cluster_flags, removed["replica_args"])
        after = replace(self, cluster=cluster, cluster_flags=flags, **own)
        after.validate()
        return after


def entrance_beside(endpoint: str) -> str:
    """Return the address of the join server that belongs to a client port. A machine's ports are consecutive."""
    return f"{endpoint.rpartition(':')[0]}:{split_address(endpoint)[1] - 1}"


def split_options(options: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Split options into the fields of :class:`MachineSettings` and the fields of ``ClusterSettings``. Options that
    remove flags are neither."""
    names = {*RETIRED, *(one.name for one in fields(ClusterSettings))}
    shared = {key: value for key, value in options.items() if key in names}
    own = {key: value for key, value in options.items() if key not in names and not key.startswith("remove_")}
    return own, shared


def flag_value(arguments: Sequence[str], flag: str) -> str | None:
    """Return the last value of a flag in a command line, written as ``FLAG=VALUE`` or as two arguments."""
    found = None
    for argument, following in zip(arguments, [*arguments[1:], None], strict=False):
        name, equals, value = argument.partition("=")
        if name == flag:
            found = value if equals else following
    return found


def _is_host(text: str) -> bool:
    """Whether the text is an IP address or a valid host name."""
    if not re.fullmatch(r"[A-Za-z0-9.:-]{1,253}", text):
        return False
    if ":" not in text:
        return all(0 < len(label) < 64 for label in text.split("."))
    try:
        ipaddress.IPv6Address(text)
    except ValueError:
        return False
    return True


def pki_of(folder: Path) -> Pki:
    """Return the certificates of the machine in that folder."""
    return Pki(folder / FOLDER)


def backups_of(folder: Path) -> Path:
    """Return the default place of the backups of the machine in that folder."""
    return folder / "backups"


def has_authority_key(folder: Path) -> bool:
    """Whether this machine can sign certificates. It cannot if it joined as a node without a replica, or if an operator
    has removed the key."""
    return is_file(folder / FOLDER / "ca.key")


def default_folder() -> Path:
    """Return the default data folder."""
    if os.geteuid() == 0:
        return Path("/var/lib/quarterdeck")
    return Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local" / "share") / "quarterdeck"


def reached_from_here(folder: Path | None = None) -> tuple[list[str], TlsFiles] | None:
    """Return the replicas that this machine knows, and the administrator's certificate. Return None if this user may
    not read them."""
    folder = folder or default_folder()
    if not os.access(folder / "machine.json", os.R_OK) or (found := MachineSettings.load(folder)) is None:
        return None
    admin = pki_of(folder).admin
    return (found.replicas, admin) if os.access(admin.key, os.R_OK) else None


def own_name() -> str:
    """Return the machine's host name, converted to a valid replica name."""
    short = re.sub(r"[^a-z0-9-]+", "-", socket.gethostname().partition(".")[0].lower()).strip("-")[:47].strip("-")
    return short if short and short not in _EVERYBODY else "machine"


def own_address() -> str:
    """Return the machine's address on the network of its default route. If there is none, return any other address,
    preferably not loopback."""
    found = {
        device: [
            one.address for one in addresses if one.family == socket.AF_INET and not one.address.startswith("127.")
        ]
        for device, addresses in psutil.net_if_addrs().items()
    }
    for addresses in (found.get(_default_device(), []), *found.values()):
        if addresses:
            return addresses[0]
    return "127.0.0.1"


def _default_device() -> str:
    try:
        lines = Path("/proc/net/route").read_text().splitlines()[1:]
    except OSError:
        return ""
    return next(
        (words[0] for words in map(str.split, lines) if len(words) > 7 and words[1] == words[7] == "00000000"), ""
    )


def read_file(path: Path, known: Mapping[str, type], say: Callable[[str], None] | None = None) -> dict[str, Any]:
    """Read a configuration file, which contains the command's options without their dashes. Return the values by the
    names of the command's parameters.

    Args:
        known: maps each option to the type of its value. A list contains only strings.
        say: gets a warning if the file may be truncated.

    Raises:
        ConfigError: the file cannot be read, or contains an unknown option or an invalid value.
    """
    top = read_settings(path, bytes_max=_FILE_BYTES_MAX).only(*known)
    if "proxy-mode" in top.values and top.text("proxy-mode") not in PROXY_MODES:
        raise top.invalid(f"Invalid value: must be {' or '.join(PROXY_MODES)}", "proxy-mode")
    blank = ", ".join(key for key in top if key not in top.values)
    if say is not None and (blank or not top.values):
        what = f"has no value for {blank}" if blank else "is empty"
        say(f"warning: {path} {what}, so saved settings or defaults apply. A new cluster's address ranges are final")
    readers: Mapping[type, Callable[[str], Any]] = {
        str: top.text, int: top.integer, bool: top.flag, tuple: lambda key: tuple(top.texts(key)),
    }  # fmt: skip
    return {key.replace("-", "_"): readers[known[key]](key) for key in top.values}
