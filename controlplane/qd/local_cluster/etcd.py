"""The etcd program as the store of a local cluster: finds the program and builds its members' command lines.

etcd may not be installed. The command lines of this project's own programs are in ``programs``.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.qd.local_cluster import hints
from controlplane.qd.local_cluster.spec import ClusterSpec, StoreMemberSpec
from controlplane.transport.tls import TlsFiles

__all__ = [
    "client_url",
    "environment",
    "initial_cluster",
    "member_argv",
    "peer_url",
    "program",
    "snapshot_program",
    "tls_flags",
]

_PACKAGES: Final = {"etcd": "etcd-server", "etcdctl": "etcd-client"}
_SNAPSHOT_ENTRIES: Final = 10_000
_NEEDS_ETCDUTL_SINCE: Final = (3, 6)


def program(name: str) -> str:
    """Return the path of ``etcd`` or ``etcdctl``.

    Raises:
        ConfigError: the program is not installed. The message says how to install it.
    """
    found = shutil.which(name)
    if found is None:
        raise ConfigError(
            f"{hints.options(store='etcd')} needs the program {name!r}, which is not on PATH. On Debian: "
            f"apt-get install {_PACKAGES[name]} (and stop the service it starts: systemctl disable --now etcd)"
        )
    return found


def snapshot_program() -> str:
    """Return the path of the program that reads and restores snapshot files for the installed etcd.

    Since 3.6, only etcdutl has these commands. The etcdctl of 3.4 is no substitute: it leaves the former members in the
    database, and a newer etcd then never serves.

    Raises:
        ConfigError: the program is not installed.
    """
    command = [program("etcd"), "--version"]
    output = subprocess.run(command, env=environment(), capture_output=True, text=True, check=False).stdout
    version = re.search(r"(\d+)\.(\d+)", output)
    if version is not None and (int(version[1]), int(version[2])) < _NEEDS_ETCDUTL_SINCE:
        return program("etcdctl")
    found = shutil.which("etcdutl")
    if found is None:
        raise ConfigError(
            f"snapshots of {command[0]} need the program 'etcdutl', which is not on PATH. "
            "Install it from the same release of etcd"
        )
    return found


def environment() -> dict[str, str]:
    """Return this program's environment without the variables that would configure etcd or etcdctl."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("ETCD_", "ETCDCTL_"))}


def client_url(address: str, *, tls: bool) -> str:
    """Return a member's URL for clients."""
    return f"{_scheme(tls)}://{address}"


def peer_url(member: StoreMemberSpec, spec: ClusterSpec) -> str:
    """Return a member's URL for the other members."""
    return f"{_scheme(spec.tls)}://{member.peer}"


def initial_cluster(spec: ClusterSpec) -> str:
    """Return the value of etcd's ``--initial-cluster`` flag."""
    return ",".join(f"{member.name}={peer_url(member, spec)}" for member in spec.store)


def member_argv(me: StoreMemberSpec, spec: ClusterSpec, data_dir: Path, tls: TlsFiles | None = None) -> list[str]:
    """Return the command line of one member. Its heartbeat interval and election timeout are as short as those of our
    own replicas.

    Args:
        tls: the member's certificate, if the cluster uses TLS. Both ports then accept only clients with a certificate
            of the same authority.
    """
    client = client_url(me.client, tls=spec.tls)
    return [
        program("etcd"),
        "--name", me.name,
        "--data-dir", str(data_dir),
        "--listen-client-urls", client,
        "--advertise-client-urls", client,
        "--listen-peer-urls", peer_url(me, spec),
        "--initial-advertise-peer-urls", peer_url(me, spec),
        "--initial-cluster", initial_cluster(spec),
        "--initial-cluster-token", spec.token,
        "--heartbeat-interval", "50",
        "--election-timeout", "500",
        "--snapshot-count", str(_SNAPSHOT_ENTRIES),
        "--log-level", "warn",
        "--logger", "zap",
        *([] if tls is None else tls_flags(tls)),
    ]  # fmt: skip


def tls_flags(tls: TlsFiles) -> list[str]:
    """Return the flags that make etcd use a certificate on both ports, and require client certificates of the same
    authority. etcd reads the files again at every handshake, so a renewed certificate needs no restart."""
    return [
        "--client-cert-auth", "--trusted-ca-file", str(tls.ca),
        "--cert-file", str(tls.cert), "--key-file", str(tls.key),
        "--peer-client-cert-auth", "--peer-trusted-ca-file", str(tls.ca),
        "--peer-cert-file", str(tls.cert), "--peer-key-file", str(tls.key),
    ]  # fmt: skip


def _scheme(tls: bool) -> str:
    return "https" if tls else "http"
