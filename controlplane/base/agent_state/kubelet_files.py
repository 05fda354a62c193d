"""Finds a kubelet on this machine. It would not start if the agent took its port first, and it deletes the logs of
pods that it does not know."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

__all__ = ["KUBELET_LOGS", "default_pod_logs", "has_kubelet"]

KUBELET_LOGS: Final = Path("/var/log/pods")
_SETTINGS: Final = ("etc/kubernetes/kubelet.conf", "var/lib/rancher/k3s/agent", "var/lib/rancher/rke2/agent")


def has_kubelet(root: Path = Path("/")) -> bool:
    """Whether kubeadm, k3s or RKE2 has set up a kubelet in this file system."""
    return any(os.path.exists(root / path) for path in _SETTINGS)


def default_pod_logs(root: Path = Path("/")) -> Path:
    """Return the directory of the logs for collectors."""
    return Path("/var/log/quarterdeck/pods") if has_kubelet(root) else KUBELET_LOGS
