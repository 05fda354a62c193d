"""Tell which sysctls a pod may set without the permission of its node's administrator."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import PodSpec

__all__ = ["unsafe_sysctls"]

#: The sysctls that cannot affect other pods or the node.
_SAFE_SYSCTLS: Final = (
    "kernel.shm_rmid_forced", "net.ipv4.ip_local_port_range", "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start", "net.ipv4.ping_group_range", "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl", "net.ipv4.tcp_keepalive_probes", "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_notsent_lowat", "net.ipv4.tcp_rmem", "net.ipv4.tcp_slow_start_after_idle", "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
)  # fmt: skip


def unsafe_sysctls(spec: PodSpec, allowed: Sequence[str] = ()) -> list[str]:
    """Return the sysctls of a pod that are neither safe nor ``allowed``, which has names and patterns with ``*``."""
    patterns = [one.replace("/", ".") for one in (*_SAFE_SYSCTLS, *allowed)]
    names = [one.name for one in spec.securityContext.sysctls]
    return [name for name in names if not any(fnmatchcase(name.replace("/", "."), one) for one in patterns)]
