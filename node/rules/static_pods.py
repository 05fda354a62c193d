"""Reads static pods from manifests in a directory of this node. They run with or without a control plane.

In the control plane, each static pod is represented by a mirror pod with the name ``NAME-NODE`` and the annotation
``kubernetes.io/config.mirror``. A deleted mirror pod is created again, because only the file controls the pod. The UID
of a static pod is a hash of its manifest. So a changed file means another pod, which starts when the previous one has
ended.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.files.presence import is_file
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["StaticPods", "is_mirror_of", "is_static", "mirror_of"]

log = logging.getLogger("quarterdeck.static")

#: Annotations: the source of a static pod, the UID of the static pod on its mirror pod, and the hash of the manifest.
_SOURCE: Final = "kubernetes.io/config.source"
_HASH: Final = "kubernetes.io/config.hash"
_FILES_MAX: Final = 500
_FILE_BYTES_MAX: Final = 1 << 20


def is_static(pod: Pod) -> bool:
    """Return whether a pod is a static pod. The UID is decisive, because users can write any annotation. UIDs from the
    control plane contain dashes."""
    return "-" not in pod.metadata.uid


def is_mirror_of(mirror: Pod, pod: Pod) -> bool:
    """Return whether an object is the mirror pod of a static pod, and is not being deleted."""
    return mirror.metadata.annotations[MIRROR_ANNOTATION] == pod.metadata.uid and not mirror.metadata.HasField(
        "deletionTimestamp"
    )


def mirror_of(pod: Pod, node_uid: str) -> Pod:
    """Return the mirror pod to create for a static pod."""
    mirror = Pod(spec=pod.spec)
    meta = mirror.metadata
    meta.name, meta.namespace = pod.metadata.name, pod.metadata.namespace
    meta.labels.update(pod.metadata.labels)
    meta.annotations.update({**pod.metadata.annotations, MIRROR_ANNOTATION: pod.metadata.uid})
    meta.ownerReferences.add(apiVersion="v1", kind="Node", name=pod.spec.nodeName, uid=node_uid, controller=True)
    return mirror


class StaticPods:
    """The static pods of one directory. Without a directory, there are none."""

    def __init__(self, directory: Path | None, node_name: str) -> None:
        self._directory = directory
        self._node_name = node_name
        #: The version and the pods of each file; None: the pods could not be read.
        self._files: dict[Path, tuple[tuple[int, int, int], list[Pod] | None]] = {}
        self.pods: Mapping[str, Pod] = {}
        #: Whether all files could be read. Only then may pods without a file end.
        self.complete = directory is None

    def look(self) -> bool:
        """Read the changed files. Return whether the pods have changed. Call this in a thread."""
        if self._directory is None:
            return False
        before, was_complete = self.pods, self.complete
        try:
            paths = sorted(path for path in self._directory.iterdir() if path.name[0] != "." and is_file(path))
            found = {path: self._read(path) for path in paths[:_FILES_MAX]}
        except OSError as error:
            if self.complete or not self._files:
                log.error("event=static_pods_unread directory=%s why=%s", self._directory, error.strerror)
            self.complete = False
            return False
        if len(paths) > _FILES_MAX:
            log.error("event=static_pods_left_out files=%d: only the first %d files are read", len(paths), _FILES_MAX)
        pods: dict[tuple[str, str], Pod] = {}
        for path, file in found.items():
            for pod in file[1] or ():
                name = pod.metadata.namespace, pod.metadata.name
                if pods.setdefault(name, pod) is not pod and self._files.get(path) is not file:
                    log.error("event=static_pod_refused file=%s why=another file has a pod %s/%s", path, *name)
        self._files = found
        self.complete = all(read is not None for _, read in found.values())
        self.pods = {pod.metadata.uid: pod for pod in pods.values()}
        return self.pods.keys() != before.keys() or self.complete != was_complete

    def _read(self, path: Path) -> tuple[tuple[int, int, int], list[Pod] | None]:
        now = path.stat()
        version = (now.st_ino, now.st_size, now.st_mtime_ns)
        known = self._files.get(path)
        if known is not None and known[0] == version:
            return known
        try:
            if now.st_size > _FILE_BYTES_MAX:
                raise ConfigError(f"the file exceeds {_FILE_BYTES_MAX} bytes")
            return version, self._pods_in(path.read_bytes())
        except (ConfigError, OSError) as error:
            log.error("event=static_pod_refused file=%s why=%s", path, error)
            return version, known[1] if known is not None else None

    def _pods_in(self, text: bytes) -> list[Pod]:
        # Import this only when it is needed, because it is a lot of code.
        from controlplane.api.static_pods import read_pods

        return [self._own(pod) for pod in read_pods(text)]

    def _own(self, pod: Pod) -> Pod:
        meta = pod.metadata
        meta.name = f"{meta.name}-{self._node_name}"
        pod.spec.nodeName = self._node_name
        pod.spec.tolerations.add(operator="Exists", effect="NoExecute")
        meta.ClearField("uid")
        meta.uid = hashlib.sha256(pod.SerializeToString(deterministic=True)).hexdigest()[:32]
        meta.annotations.update({_SOURCE: "file", _HASH: meta.uid})
        return pod
