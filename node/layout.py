"""The files and directories of an agent.

::

    STATE/
      format.json                       format version of the state directory; release 0.1 wrote no such file
      lock                              held by the running agent
      podips.json                       the pod range and the last allocated address
      ranges.json                       the ranges of pods and Services, for a start without a majority
      lineage                           the cluster to which the pods and volumes belong
      disk-check                        the file with which the agent tests its disk
      serving.json, serving.sock        its report about the movable addresses, and the socket that renews it
      pods/UID/                         one pod
        NAME/                           working directory of container NAME; with an image, the files that it writes
        .agent/pod.pb                   the pod as last assigned (k8s.io.api.core.v1.Pod)
        .agent/pod.json                 its address, and the time of its acceptance
        .agent/stops.json               why the node stops it or some of its containers
        .agent/timers.json              the time that has passed of its deadline, grace periods and delays
        .agent/network.json             the helper of its network, if it has its own and runs as processes
        .agent/containers/ID.json       one run of a container: pid, pgid, start time, how it ended
        .agent/containers/ID.exit       its exit code, which the keeper writes even while no agent runs
        .agent/log-copies               a link to its directory in /var/log/pods, with the default runtime
        .logs/NAME/ATTEMPT.log[.N]      output of a run; N counts rotations, 1 is the newest. With a container
                                        runtime, .logs may be a link to the pod's directory in /var/log/pods
        .words/NAME/ATTEMPT.message     termination message of a run
        .volumes/VOLUME/                its volumes except hostPath; for a claim, a link to the bound volume
        .volumes/.env/ID.json           the environment of a run with Secrets; in memory, like the volumes with Secrets
        .claims/                        covers STATE/volumes for a container with ``image: host`` and another user
        .tmp/                           its /tmp
        .etc/                           its resolv.conf, hosts and hostname
        .parts/NAME/                    mount points for the subPaths of a container's volumes, used while it starts
        .root/                          empty mount point for a container's root, which only the container sees
      image-volumes/UID/DIGEST/         mount point of an image volume, with containerd before 2.1
      images/DIGEST/                    an image from an archive: image.json, and the shared files in root/
      pulled/                           images from registries, not unpacked; see ``node.images.pulled``
      image-permissions.json            who may use the images of a container runtime; see ``images.permissions``
      images.sock                       the socket through which ``qd images`` connects to the agent
      reserve/                          blocks and inodes that the agent frees for its own files on a full disk
      seccomp/                          seccomp profiles for pods, provided by the node's administrator
      volume-notes.json                 the claim and the last backup of each persistent volume
      volumes/HANDLE/                   the files of a persistent volume, which outlives pods and agents
      volumes/.backup.json, .fence.json the records of ``backup.saving`` and ``backup.fence``

A new name here also needs an entry in ``base.agent_state.own_files``.

Container and volume names are DNS labels, so they never begin with a dot. This module checks every name again before it
becomes a path, because names come over the network. Files are replaced by rename, without fsync. A power failure also
ends the pods, and an unreadable record then counts as missing.

Only the owner can read the files, because environments, volumes and logs contain secrets. A container that runs as
another user can only traverse the directories on the path to its own directories.
"""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import DecodeError

from controlplane.base.agent_state.own_files import is_pod_directory
from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import replace_file
from controlplane.base.files.directories import remove_tree
from controlplane.base.formats.json_limits import parse_json
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["FORMAT_VERSION", "Layout", "UnsafeNameError", "read_json", "write_atomic", "write_json"]

#: The format version of the state directory. New fields do not need a new version, because older agents ignore unknown
#: fields.
FORMAT_VERSION: Final = 1

_PRIVATE: Final = 0o700
#: Other users can traverse the directory to a name that they know, but cannot list it.
_PASSABLE: Final = 0o711
_OWN_NAMES: Final = frozenset(
    {
        "disk-check", "dns.sock", "format.json", "image-permissions.json", "image-volumes", "images", "images.sock",
        "lineage", "lock", "network", "podips.json", "pods", "pulled", "ranges.json", "reserve", "seccomp",
        "serving.sock", "volumes",
    }
)  # fmt: skip
_SAFE: Final = re.compile(r"[A-Za-z0-9][-A-Za-z0-9._]{0,252}")


class UnsafeNameError(ConfigError):
    """A name from the network cannot be used as a file name."""


def _safe(kind: str, name: str) -> str:
    if not _SAFE.fullmatch(name):
        raise UnsafeNameError(f"{kind} {name!r} cannot name a directory: want letters, digits, '-', '_' and '.'")
    return name


class Layout:
    """The paths in one state directory."""

    def __init__(self, state_dir: Path) -> None:
        self.root = state_dir.absolute()
        self.pods = self.root / "pods"
        self.persistent = self.root / "volumes"
        self.seccomp = self.root / "seccomp"
        self.images = self.root / "images"
        self.pulled = self.root / "pulled"
        self.image_permissions = self.root / "image-permissions.json"
        self.reserve = self.root / "reserve"
        self._format = self.root / "format.json"

    def prepare(self) -> None:
        """Create the directories, and record their format version. The caller must hold the lock.

        Raises:
            OSError: the directory is not writable.
            ConfigError: a newer agent has used this directory, and this agent cannot read its files.
        """
        marked = read_json(self._format)
        version = (marked or {}).get("version", 1)
        if not isinstance(version, int) or version > FORMAT_VERSION:
            raise ConfigError(
                f"{self._format}: format version {version}, this agent reads up to {FORMAT_VERSION}; start the newer "
                f"agent that wrote it"
            )
        self.pods.mkdir(parents=True, exist_ok=True, mode=_PRIVATE)
        self.persistent.mkdir(exist_ok=True, mode=_PRIVATE)
        for directory in (self.pods, *(self.pod(uid) for uid in self.pod_uids())):
            _hide(directory)
        self.protect_volumes()
        if {path.name for path in self.root.iterdir()} <= _OWN_NAMES and self.root.stat().st_uid == os.geteuid():
            _hide(self.root)  # do not change the mode of a directory that belongs to another user or has other files
        if marked is None or version != FORMAT_VERSION:
            write_json(self._format, {"version": FORMAT_VERSION}, durable=True)

    def make_pod(self, uid: str) -> None:
        """Create a pod's directory, and the agent's directories in it. Raises OSError."""
        for directory in (self.pod(uid), self.pod(uid) / ".agent", self.pod(uid) / ".logs", self.records(uid)):
            if not directory.is_symlink():  # the logs may be in another directory
                directory.mkdir(exist_ok=True, mode=_PRIVATE)

    def open_pod(self, uid: str, gid: int, *, mounted: bool = False) -> None:
        """Let a group traverse the pod's directory, for a container that runs as another user. ``mounted`` says whether
        the container gets a mount namespace. Raises OSError."""
        if mounted and not _is_passable(self.pod(uid)):  # otherwise containers may already run without the cover
            self.claims(uid).mkdir(exist_ok=True)
            self.claims(uid).chmod(_PASSABLE)
        elif not mounted and self.claims(uid).exists():
            remove_tree(self.claims(uid))
        for directory in (self.root, self.pods):
            directory.chmod(_PASSABLE)
        pod = self.pod(uid)
        alone = pod.stat().st_mode & 0o077 == 0 or pod.stat().st_gid == gid
        os.chown(pod, -1, gid)
        pod.chmod(0o710 if alone else 0o711)
        self.protect_volumes()

    def protect_volumes(self) -> None:
        """Keep other users out of the persistent volumes, whose own modes admit everybody. Raises OSError.

        The folder stays passable while a pod of another user has a claim, but no :meth:`claims` to reach it through.
        Such a pod has no mounts, or release 0.6.0 has started it.
        """
        uncovered = (uid for uid in self.pod_uids() if _is_passable(self.pod(uid)) and not self.claims(uid).exists())
        self.persistent.chmod(_PASSABLE if any(map(self.linked_volumes, uncovered)) else _PRIVATE)

    def linked_volumes(self, uid: str) -> list[Path]:
        """Return the directories below ``persistent`` that a pod uses."""
        try:
            targets = {link.readlink() for link in self.volumes(uid).iterdir() if link.is_symlink()}
        except FileNotFoundError:  # the pod has no volumes, or is being removed
            return []
        return sorted(one for one in targets if one.is_relative_to(self.persistent))

    def pod(self, uid: str) -> Path:
        return self.pods / _safe("pod uid", uid)

    def pod_manifest(self, uid: str) -> Path:
        return self.pod(uid) / ".agent" / "pod.pb"

    def pod_stops(self, uid: str) -> Path:
        return self.pod(uid) / ".agent" / "stops.json"

    def pod_timers(self, uid: str) -> Path:
        return self.pod(uid) / ".agent" / "timers.json"

    def pod_facts(self, uid: str) -> Path:
        return self.pod(uid) / ".agent" / "pod.json"

    def pod_network(self, uid: str) -> Path:
        return self.pod(uid) / ".agent" / "network.json"

    def routed_network(self, uid: str) -> Path:
        """An empty file that exists if the pod has a network of ``routed_networks``."""
        return self.pod(uid) / ".agent" / "routed-network"

    def records(self, uid: str) -> Path:
        return self.pod(uid) / ".agent" / "containers"

    def record(self, uid: str, container_id: str) -> Path:
        return self.records(uid) / f"{_safe('container id', container_id)}.json"

    def container_dir(self, uid: str, name: str) -> Path:
        return self.pod(uid) / _safe("container", name)

    def logs(self, uid: str) -> Path:
        return self.pod(uid) / ".logs"

    def log_copies(self, uid: str) -> Path:
        return self.pod(uid) / ".agent" / "log-copies"

    def log(self, uid: str, name: str, attempt: int) -> Path:
        return self.logs(uid) / _safe("container", name) / f"{attempt}.log"

    def last_words(self, uid: str, name: str, attempt: int) -> Path:
        return self.pod(uid) / ".words" / _safe("container", name) / f"{attempt}.message"

    def volumes(self, uid: str) -> Path:
        return self.pod(uid) / ".volumes"

    def volume(self, uid: str, name: str) -> Path:
        return self.volumes(uid) / _safe("volume", name)

    def environments(self, uid: str) -> Path:
        return self.volumes(uid) / ".env"

    def persistent_volume(self, handle: str) -> Path:
        return self.persistent / _safe("volume handle", handle)

    def claims(self, uid: str) -> Path:
        return self.pod(uid) / ".claims"

    def tmp(self, uid: str) -> Path:
        return self.pod(uid) / ".tmp"

    def etc(self, uid: str) -> Path:
        return self.pod(uid) / ".etc"

    def parts(self, uid: str) -> Path:
        return self.pod(uid) / ".parts"

    def image_volumes(self, uid: str) -> Path:
        """Return the directory in which a pod's images are mounted. They do not count as files of the pod."""
        return self.root / "image-volumes" / self.pod(uid).name

    def new_root(self, uid: str) -> Path:
        return self.pod(uid) / ".root"

    def volume_handles(self) -> list[str]:
        """Return the handles of all persistent volumes. Raises OSError."""
        names = os.listdir(self.persistent)
        return sorted(name for name in names if not name.startswith(".") and name != "lost+found")

    def pod_uids(self) -> list[str]:
        """Return the UIDs of all pods that have a directory."""
        paths = self.pods.iterdir()
        return sorted(path.name for path in paths if _SAFE.fullmatch(path.name) and is_pod_directory(path))

    def saved_pods(self) -> list[Pod]:
        """Return the pods as they were last assigned, except those whose files are damaged. Raises OSError."""
        pods = []
        for uid in self.pod_uids():
            with suppress(FileNotFoundError, DecodeError):
                pods.append(Pod.FromString(self.pod_manifest(uid).read_bytes()))
        return pods


def _is_passable(directory: Path) -> bool:
    try:
        return bool(directory.stat().st_mode & 0o011)
    except FileNotFoundError:
        return False


def _hide(directory: Path) -> None:
    """Prevent other users from listing or changing a directory. Keep the right to traverse it, because running
    containers may need that."""
    if directory.stat().st_mode & 0o066:
        directory.chmod(_PRIVATE)


def write_atomic(path: Path, data: bytes, *, durable: bool = False) -> None:
    """Replace a private file. Records of pods need not be durable, because a reboot ends the pods. Raises OSError."""
    replace_file(path, data, durable=durable)


def write_json(path: Path, value: dict[str, Any], *, durable: bool = False) -> None:
    """Replace a file with a JSON object. Raises OSError."""
    write_atomic(path, json.dumps(value, sort_keys=True).encode(), durable=durable)


def read_json(path: Path) -> dict[str, Any] | None:
    """Return the JSON object in a file. None if the file does not exist, or contains no JSON object."""
    try:
        value = parse_json(path.read_bytes())
    except FileNotFoundError, ValueError:
        return None
    return value if isinstance(value, dict) else None
