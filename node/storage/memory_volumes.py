"""Creates volumes in memory (``emptyDir`` with the medium ``Memory``). Each volume is a file system mounted on its
directory.

The files in such a volume count towards the memory usage of the containers that write them. The memory is released when
the pod has ended, because the pod's object may exist for much longer.
"""

from __future__ import annotations

import os
from pathlib import Path

import psutil

from controlplane.base.files.directories import unmount_below
from controlplane.kube.pod_amounts import amounts, of_pod
from controlplane.pb.k8s.core_v1_pb2 import Pod, Volume
from node.layout import Layout
from node.rules.reserves import RULES
from node.runtime.available_memory import available_memory
from node.runtime.helper.linux import mount_memory

__all__ = ["is_in_memory", "make_in_memory", "release_memory"]


def is_in_memory(volume: Volume) -> bool:
    """Return whether a volume is in memory."""
    return volume.volumeSource.emptyDir.medium == "Memory"


def make_in_memory(directory: Path, pod: Pod, volume: Volume, *, keeps_reserve: bool = False) -> None:
    """Mount a file system on a volume's directory, unless it is mounted already. A volume with files stays on the disk,
    because a release before 0.4.0 has created it there. Raises OSError.

    With ``keeps_reserve``, a volume without a limit is smaller than the available memory. The kernel cannot free such
    files by killing a process, so it would kill innocent ones.
    """
    if not os.path.ismount(directory) and not any(directory.iterdir()):
        mount_memory(str(directory), _limit(pod, volume) or _bytes_without_limit(keeps_reserve=keeps_reserve))


def release_memory(layout: Layout, pod: Pod) -> None:
    """Release the memory of a pod's volumes. None of its containers may be running. Raises OSError."""
    for volume in pod.spec.volumes:
        directory = layout.volume(pod.metadata.uid, volume.name)
        if is_in_memory(volume) and os.path.ismount(directory):
            unmount_below(directory)


def _bytes_without_limit(*, keeps_reserve: bool) -> int:
    if not keeps_reserve:
        return int(psutil.virtual_memory().total)
    seen, rule = available_memory(), RULES["memory.available"]
    return max(seen.available - rule.reserve(seen.capacity) // 2, rule.noise)


def _limit(pod: Pod, volume: Volume) -> int:
    """Return the volume's size limit or the memory limit of the pod, whichever is smaller. 0: there is none."""
    limits = [
        *amounts({"": volume.volumeSource.emptyDir.sizeLimit}).values(),
        of_pod(pod.spec, "limits", overhead=False).get("memory", 0),
    ]
    return min([limit // 10**9 for limit in limits if limit > 0], default=0)
