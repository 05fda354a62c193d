"""Computes the Linux capabilities of a container, as containerd does. It has no side effects."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import SecurityContext

__all__ = ["bounding_set", "capability_names"]

#: All capabilities, in the order of their numbers.
_NAMES: Final = (
    "CHOWN", "DAC_OVERRIDE", "DAC_READ_SEARCH", "FOWNER", "FSETID", "KILL", "SETGID", "SETUID", "SETPCAP",
    "LINUX_IMMUTABLE", "NET_BIND_SERVICE", "NET_BROADCAST", "NET_ADMIN", "NET_RAW", "IPC_LOCK", "IPC_OWNER",
    "SYS_MODULE", "SYS_RAWIO", "SYS_CHROOT", "SYS_PTRACE", "SYS_PACCT", "SYS_ADMIN", "SYS_BOOT", "SYS_NICE",
    "SYS_RESOURCE", "SYS_TIME", "SYS_TTY_CONFIG", "MKNOD", "LEASE", "AUDIT_WRITE", "AUDIT_CONTROL", "SETFCAP",
    "MAC_OVERRIDE", "MAC_ADMIN", "SYSLOG", "WAKE_ALARM", "BLOCK_SUSPEND", "AUDIT_READ", "PERFMON", "BPF",
    "CHECKPOINT_RESTORE",
)  # fmt: skip
#: The capabilities that containerd gives to an unprivileged container.
_USUAL: Final = frozenset(
    {
        "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD", "NET_BIND_SERVICE", "NET_RAW",
        "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
    }
)  # fmt: skip


def bounding_set(context: SecurityContext, *, has_image: bool = True) -> int | None:
    """Return the capabilities that a container may have, as a bit mask. None if they are not limited. A container
    without an image has those of its agent, unless it drops some. Then it starts from the same set as an image."""
    if context.privileged or not (has_image or context.capabilities.drop):
        return None
    kept = capability_names(context)
    return sum(1 << number for number, name in enumerate(_NAMES) if name in kept)


def capability_names(context: SecurityContext) -> set[str]:
    """Return the capabilities of an unprivileged container, without the prefix ``CAP_``."""
    added, dropped = _plain(context.capabilities.add), _plain(context.capabilities.drop)
    base = () if "ALL" in dropped else _NAMES if "ALL" in added else _USUAL
    return {*base, *added} - dropped


def _plain(names: Iterable[str]) -> set[str]:
    return {name.upper().removeprefix("CAP_") for name in names}
