"""Reads the annotations that control the backup of a pod's volumes. All functions are pure.

Hooks have Velero's format; see https://velero.io/docs/main/backup-hooks/. As in Velero, an invalid ``on-error`` or
``timeout`` means the default.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from controlplane.base.formats.json_limits import parse_json
from controlplane.base.processes.options import parse_duration_s
from controlplane.kube.backups import GROUP
from controlplane.kube.objects import BACKUP_HOOK
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["PAUSE_LIMIT", "BackupHook", "pause_limit_s", "post_hook", "pre_hook"]

PAUSE_LIMIT: Final = f"{GROUP}/pause-limit"
#: A paused leader renews no lease. With the defaults of Kubernetes' leader election, which CloudNativePG shares, it
#: renews every 2 s and gives up after 10 s. Patroni and MongoDB leave at least as much time.
_PAUSE_LIMIT_S: Final = 5.0
_TIMEOUT_S: Final = 30.0
_DURATION_S_MAX: Final = 86_400.0


@dataclass(frozen=True, slots=True)
class BackupHook:
    """A command for a container. It runs without a shell. ``required``: if it fails, the backup fails."""

    container: str
    argv: tuple[str, ...]
    timeout_s: float
    required: bool


def pre_hook(pod: Pod) -> BackupHook | None:
    """The hook to run before the backup. Velero's first releases had no prefix."""
    return _hook(pod, "pre.") or _hook(pod, "")


def post_hook(pod: Pod) -> BackupHook | None:
    return _hook(pod, "post.")


def pause_limit_s(pod: Pod) -> float:
    """The longest time for which a backup may pause the pod."""
    return _seconds(pod.metadata.annotations.get(PAUSE_LIMIT, "")) or _PAUSE_LIMIT_S


def _hook(pod: Pod, prefix: str) -> BackupHook | None:
    def value(key: str) -> str:
        return pod.metadata.annotations.get(f"{prefix}{BACKUP_HOOK}{key}", "")

    if not value("command"):
        return None
    return BackupHook(
        container=value("container") or pod.spec.containers[0].name,
        argv=_argv(value("command")),
        timeout_s=_seconds(value("timeout")) or _TIMEOUT_S,
        required=value("on-error") != "Continue",
    )


def _argv(text: str) -> tuple[str, ...]:
    """Parse a JSON array of strings. Any other text is the name of a program."""
    try:
        words = parse_json(text) if text.startswith("[") else None
    except ValueError:
        words = None
    return tuple(words) if words and all(isinstance(word, str) for word in words) else (text,)


def _seconds(text: str) -> float:
    """Parse a duration of Go, such as ``1m30s``. Return 0 if it is invalid."""
    try:
        return min(parse_duration_s(text.removeprefix("+")), _DURATION_S_MAX) if len(text) <= 64 else 0.0
    except ValueError:
        return 0.0
