"""Creates the volumes of a pod before a container starts, and updates them while the container runs.

emptyDir and hostPath volumes are directories. For a claim, the pod has a link to the directory of the bound volume,
which is created once. The container runtime provides the files of image volumes.

Other volumes contain files from objects: ConfigMaps, Secrets, fields of the pod, tokens, and certificates.
``volume_files`` writes them.

Volumes with Secrets, tokens or keys are in memory, so they need the API again after a reboot. Releases up to 0.9.0
wrote them to the disk. Invariant: such a copy is deleted only when its new content is at hand, and no container has it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path, PurePosixPath
from typing import Final

from controlplane.base.agent_state.volume_notes import note_volume
from controlplane.base.clock import Clock
from controlplane.base.files.directories import disk_bytes, is_mounted, make_directory
from controlplane.base.host import subordinate_ids
from controlplane.client.interface import UnavailableError
from controlplane.kube.labels import compile_selector
from controlplane.kube.node_kinds import HOST_IMAGE
from controlplane.kube.quantity import to_whole
from controlplane.kube.volumes import claim_name
from controlplane.pb.k8s.core_v1_pb2 import (
    ClusterTrustBundleProjection,
    ConfigMapProjection,
    Container,
    DownwardAPIProjection,
    HostPathVolumeSource,
    KeyToPath,
    Pod,
    SecretProjection,
    Volume,
    VolumeProjection,
)
from node import metrics
from node.layout import Layout, UnsafeNameError
from node.rules.environment import (
    ContainerConfigError,
    LocalPodInfo,
    MissingDataError,
    MissingError,
    expand,
    field_value,
    file_variables,
    references,
    resource_value,
)
from node.rules.restart import ephemeral_containers
from node.runtime import secret_memory
from node.runtime.base import Mount
from node.runtime.helper.linux import at, open_beneath
from node.storage import volume_files
from node.storage.device_volumes import DEVICE_FILE, map_device, mount_device
from node.storage.memory_volumes import is_in_memory, make_in_memory
from node.storage.mount_options import save_restrictions
from node.storage.mount_points import RAW_DEVICES, is_mount_point
from node.storage.nfs_volumes import NfsExport, is_nfs_mount_point, mount_nfs
from node.storage.persistent_volumes import give_to_group
from node.storage.pod_sources import BoundVolume, NotNowError, PodSources
from node.storage.slow_calls import in_own_thread
from node.storage.volume_files import VolumeFile, VolumeUse

__all__ = ["PodVolumes", "VolumeError", "mounts_of", "oversized", "plugin_of"]

log = logging.getLogger("quarterdeck.agent")

#: The prefix of the volumes that each pod gets at admission. A pod can start even if some of their objects do not
#: exist.
_GIVEN: Final = "kube-api-access-"
#: The number and the interval of attempts to read these objects. A new namespace gets its service account and
#: certificate shortly after its creation.
_GIVEN_TRIES: Final = 15
_GIVEN_TRY_S: Final = 0.2
#: The time limit for updating an existing volume when a container starts again. The control plane may be unavailable.
_ASK_S: Final = 1.0
_MADE_OF_OBJECTS: Final = frozenset({"configMap", "secret", "projected", "downwardAPI"})
_PLUGINS: Final = {
    "configMap": "kubernetes.io/configmap",
    "downwardAPI": "kubernetes.io/downward-api",
    "emptyDir": "kubernetes.io/empty-dir",
    "ephemeral": "quarterdeck.dev/claim",
    "hostPath": "kubernetes.io/host-path",
    "persistentVolumeClaim": "quarterdeck.dev/claim",
}
_WHOLE_MAPS: Final = ("metadata.labels", "metadata.annotations")
_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")
_NOTED_MAX: Final = 4096
_ENV_FILES_BYTES_MAX: Final = 1 << 20


class VolumeError(ContainerConfigError):
    """A volume of the pod cannot be created now. The pod gets the event FailedMount."""


class PodVolumes:
    """Creates the volumes of this node's pods. ``in_memory``: volumes with the medium ``Memory`` are in memory.
    Otherwise they are on the disk. ``formats_devices``: ``--format-blank-devices``. ``is_alone`` returns whether the
    node starts pods without a majority, and ``has_mounts`` whether its containers get mounts instead of links."""

    def __init__(
        self,
        layout: Layout,
        sources: PodSources,
        clock: Clock,
        *,
        in_memory: bool = False,
        keeps_memory: bool = False,
        formats_devices: bool = False,
        is_alone: Callable[[], bool] = lambda: False,
        has_mounts: Callable[[], bool] = lambda: True,
    ) -> None:
        self._has_mounts = has_mounts
        self._is_alone = is_alone
        self._secret_memory = secret_memory.SecretMemory(may_mount=in_memory)
        self._formats_devices = formats_devices
        self._keeps_memory = keeps_memory
        self._in_memory = in_memory
        #: Each refresh names all claims again, and a note costs a listing of all volumes.
        self._note_volume = lru_cache(_NOTED_MAX)(partial(note_volume, layout.root))
        self._layout = layout
        self._sources = sources
        self._clock = clock

    async def make(self, pod: Pod, facts: LocalPodInfo) -> None:
        """Create the volumes that the pod's containers can use, with their content.

        Raises:
            VolumeError: a type of volume is not supported, or an object or key does not exist.
            OSError: a disk operation failed.
        """
        mounted = _mounted(pod)
        sees_all = any(one.image == HOST_IMAGE for one in _containers(pod))  # through $QD_VOLUMES
        for volume in (one for one in pod.spec.volumes if sees_all or one.name in mounted):
            began_s, status = self._clock.monotonic(), "fail-unknown"
            try:
                await self._make(pod, volume, facts)
                status = "success"
            except ContainerConfigError as error:
                raise VolumeError(f'MountVolume.SetUp failed for volume "{volume.name}": {error}') from error
            finally:
                took_s = self._clock.monotonic() - began_s
                metrics.STORAGE_SECONDS.labels(plugin_of(volume), "volume_mount", status).observe(took_s)

    async def mounts(self, pod: Pod, container: Container, env: Mapping[str, str]) -> list[Mount]:
        """Prepare the volumes for a new run of a container, and call :func:`mounts_of`. If the server of a subPath is
        away, only this container waits for it."""
        for volume in filter(_is_made_of_objects, pod.spec.volumes):
            directory = self._layout.volume(pod.metadata.uid, volume.name)
            volume_files.prepare_start(directory, self._use(volume, [container]), self._use(volume, _containers(pod)))
        if any(mount.subPath or mount.subPathExpr for mount in container.volumeMounts):
            return await in_own_thread(lambda: mounts_of(self._layout, pod, container, env))
        return mounts_of(self._layout, pod, container, env)

    async def env_files(self, pod: Pod, container: Container) -> dict[tuple[str, str], dict[str, str]]:
        """Read the files of a container's ``fileKeyRef`` variables for ``build_env``. Raises ContainerConfigError."""
        wanted: dict[tuple[str, str], set[str]] = {}
        for selector in (one.valueFrom.fileKeyRef for one in container.env if one.valueFrom.HasField("fileKeyRef")):
            wanted.setdefault((selector.volumeName, selector.path), set()).add(selector.key)
        found, bytes_left = {}, _ENV_FILES_BYTES_MAX
        for (name, path), keys in wanted.items():
            volume, where = self._layout.volume(pod.metadata.uid, name), f"{path!r} in volume {name!r}"
            content = await asyncio.to_thread(_read_env_file, volume, path, where)
            if (bytes_left := bytes_left - len(content)) < 0:
                why = f"the files of a container may have a total of at most {_ENV_FILES_BYTES_MAX} bytes"
                raise ContainerConfigError(f"fileKeyRef: {where} is too large: {why}")
            found[name, path] = await asyncio.to_thread(file_variables, content, keys, where)
        return found

    async def _make(self, pod: Pod, volume: Volume, facts: LocalPodInfo) -> None:
        source = volume.volumeSource
        directory = self._layout.volume(pod.metadata.uid, volume.name)
        if source.HasField("emptyDir"):
            if not directory.exists():
                directory.mkdir(parents=True)
                directory.chmod(0o777)  # as in Kubernetes, containers of any user can write to it
            if self._in_memory and is_in_memory(volume):
                make_in_memory(directory, pod, volume, keeps_reserve=self._keeps_memory)
            if (gid := _group_of(pod)) is not None and not any(directory.iterdir()):
                give_to_group(directory, gid)
        elif source.HasField("hostPath"):
            await in_own_thread(lambda: _check_host_path(source.hostPath, is_used=volume.name in _mounted(pod)))
        elif source.HasField("nfs"):
            export = NfsExport(source.nfs.server, source.nfs.path, source.nfs.readOnly)
            _put_link(directory, await mount_nfs(self._layout, pod.metadata.uid, volume.name, export))
        elif claim := claim_name(pod, volume):
            await self._bring(pod, claim, directory, read_only=source.persistentVolumeClaim.readOnly)
        elif _is_made_of_objects(volume):
            await self._fill(pod, volume, facts, directory)
        elif not source.HasField("image"):  # the runtime mounts images
            kinds = "emptyDir, configMap, secret, projected, downwardAPI, hostPath, nfs and image volumes, and claims"
            raise ContainerConfigError(f"this node supports only {kinds}")

    async def _fill(self, pod: Pod, volume: Volume, facts: LocalPodInfo, directory: Path) -> None:
        """Create or update a volume with files from objects."""
        written = _is_written(directory)
        try:
            async with asyncio.timeout(_ASK_S if written else None):
                files = await self._files(pod, volume, facts, self._sources, patient=not written)
        except (NotNowError, TimeoutError, MissingError) as error:
            if not written:
                raise
            log.warning("event=volume_not_updated pod=%s volume=%s why=%r", pod.metadata.name, volume.name, error)
            return
        if _has_secrets(volume) and not await self._is_used_on_disk(pod, directory):
            self._secret_memory.make(directory)
        self._update(pod, volume, directory, files)

    def _update(self, pod: Pod, volume: Volume, directory: Path, files: Mapping[str, VolumeFile]) -> None:
        volume_files.update(directory, files, _group_of(pod), self._use(volume, _containers(pod)))

    def _use(self, volume: Volume, containers: Iterable[Container]) -> VolumeUse:
        return _use_of(volume, containers) if self._has_mounts() else VolumeUse()

    async def _is_used_on_disk(self, pod: Pod, directory: Path) -> bool:
        """Whether a running container may have the copy of a volume that a release up to 0.9.0 wrote to the disk."""
        if not self._secret_memory.is_available or not _is_written(directory) or secret_memory.is_in_memory(directory):
            return False
        return await asyncio.to_thread(secret_memory.has_mounts_of, self._layout.pod(pod.metadata.uid))

    async def _bring(self, pod: Pod, claim: str, link: Path, *, read_only: bool) -> None:
        """Create a link to the volume that a claim is bound to. If the link exists, the control plane is not needed, so
        the pod can start again during an outage."""
        if await in_own_thread(lambda: _leads_to_volume(self._layout, link)):
            return
        found = await self._sources.volume(pod, claim)
        if found is None:
            raise ContainerConfigError(f'persistentvolumeclaim "{claim}" not found or not bound')
        if found.unsupported:
            why = f"this node's agent does not support {found.unsupported}; the pod needs a kubelet"
            raise ContainerConfigError(why)
        for container in _containers(pod):
            _check_mode(container, link.name, is_block=found.is_block)
        uid, path, gid = pod.metadata.uid, Path(found.path), _group_of(pod)
        if found.nfs is not None:  # as in Kubernetes, fsGroup does not apply
            _put_link(link, await mount_nfs(self._layout, uid, link.name, found.nfs))
            return
        if found.is_block:
            _put_link(link, map_device(self._layout, uid, link.name, path, gid))
            return
        if found.file_system is not None and path.is_absolute() and await in_own_thread(path.is_block_device):
            is_writable = not (read_only or found.file_system.is_read_only)
            may_format = self._formats_devices and is_writable
            place = await mount_device(self._layout, uid, link.name, path, found.file_system, may_format=may_format)
            gid = gid if is_writable else None
        else:
            place = await in_own_thread(lambda: _place_of(self._layout, found))
            save_restrictions(link, found.restrictions)
        if gid is not None and not found.is_host_path and not read_only:
            always = pod.spec.securityContext.fsGroupChangePolicy == "Always"
            await asyncio.to_thread(give_to_group, place, gid, always=always)
        _put_link(link, place)
        self._note_claim(pod, claim, link)

    def _note_claim(self, pod: Pod, claim: str, link: Path) -> None:
        if link.is_symlink() and (place := link.readlink()).parent == self._layout.persistent:
            self._note_volume(place.name, claim=f"{pod.metadata.namespace}/{claim}")

    async def refresh(self, pod: Pod, facts: LocalPodInfo, sources: PodSources) -> None:
        """Update the existing volumes of a pod. Content that cannot be read now stays unchanged. Raises OSError."""
        for volume in pod.spec.volumes:
            directory = self._layout.volume(pod.metadata.uid, volume.name)
            if claim := claim_name(pod, volume):  # a release before 0.8.0 may have started the pod
                self._note_claim(pod, claim, directory)
            elif _is_made_of_objects(volume) and _is_written(directory):
                with contextlib.suppress(ContainerConfigError):
                    files = await self._files(pod, volume, facts, sources, patient=False)
                    if directory.exists():  # the pod may have been removed meanwhile
                        self._update(pod, volume, directory, files)

    async def _files(
        self, pod: Pod, volume: Volume, facts: LocalPodInfo, objects: PodSources, *, patient: bool
    ) -> dict[str, VolumeFile]:
        """Return the files of a volume by path. If ``patient`` is true, wait for objects that do not exist yet, but
        only for volumes that each pod gets at admission.

        Raises:
            ContainerConfigError: see :meth:`make`.
        """
        may_lack = volume.name.startswith(_GIVEN) and patient  # content that existed before must not disappear
        default_mode, sources = _projections(volume)
        found: dict[str, VolumeFile] = {}
        for index, source in enumerate(sources):
            if may_lack and source.HasField("serviceAccountToken") and self._is_alone():
                continue  # only a majority issues and accepts tokens; a later update adds it
            for left in reversed(range(_GIVEN_TRIES if may_lack else 1)):
                try:
                    found |= await _projected(pod, f"{volume.name}/{index}", source, default_mode, facts, objects)
                    break
                except MissingError:
                    if left:
                        await self._clock.sleep(_GIVEN_TRY_S)
                    elif not may_lack:
                        raise
                except NotNowError as error:
                    # If the API refuses, the pod starts without this source. It waits if the API does not answer.
                    if not may_lack or isinstance(error.__cause__, UnavailableError):
                        raise
                    break
        return found


def _read_env_file(volume: Path, path: str, where: str) -> bytes:
    """Read a file that a container has written. It may be a pipe, or a link that leads out of the volume."""
    try:
        descriptor = open_beneath(str(volume), path)
        try:
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                raise ContainerConfigError(f"fileKeyRef: {where} must be a regular file")
            with open(at(descriptor), "rb") as file:
                return file.read(_ENV_FILES_BYTES_MAX + 1)
        finally:
            os.close(descriptor)
    except FileNotFoundError:
        return b""
    except OSError as error:
        raise ContainerConfigError(f"fileKeyRef: {where} cannot be read: {error.strerror}") from error


async def _projected(
    pod: Pod, source_id: str, source: VolumeProjection, default_mode: int, facts: LocalPodInfo, objects: PodSources
) -> dict[str, VolumeFile]:
    credential = partial(_credential, pod)
    if source.HasField("serviceAccountToken"):
        token = await objects.token(pod, source.serviceAccountToken)
        if token is None:
            account = pod.spec.serviceAccountName or "default"
            raise MissingError(f'serviceaccount "{account}" not found')
        path = _inside(source.serviceAccountToken.path, "serviceAccountToken.path")
        # A container that starts as root may drop to any user, unless fsGroup names its group. The pod's directory
        # keeps the host's users out.
        is_for_all = os.geteuid() == 0 and _group_of(pod) is None
        mode = default_mode if is_for_all else _for_its_readers(pod, default_mode)
        return {path: replace(credential(token.encode(), mode), is_token=True)}
    if source.HasField("downwardAPI"):
        return dict(_fields(pod, source.downwardAPI, default_mode, facts))
    if source.HasField("secret"):
        name = source.secret.localObjectReference.name
        secret = await objects.secret(pod, name)
        content = None if secret is None else dict(secret.data)
        files = _keys("Secret", name, source.secret, content, default_mode)
        return {path: VolumeFile(file.data, _for_its_readers(pod, file.mode)) for path, file in files}
    if source.HasField("configMap"):
        name = source.configMap.localObjectReference.name
        found = await objects.config_map(pod, name)
        text = {} if found is None else {key: value.encode() for key, value in found.data.items()}
        content = None if found is None else {**text, **found.binaryData}
        return dict(_keys("ConfigMap", name, source.configMap, content, default_mode))
    if source.HasField("clusterTrustBundle"):
        path = _inside(source.clusterTrustBundle.path, "clusterTrustBundle.path")
        return {path: credential(await _trust_anchors(pod, source.clusterTrustBundle, objects), default_mode)}
    if source.HasField("podCertificate"):
        wanted = source.podCertificate
        issued = await objects.certificate(pod, source_id, wanted)
        private = _for_its_readers(pod, default_mode)
        parts = (
            (wanted.credentialBundlePath, credential(issued.key + issued.chain, private)),
            (wanted.keyPath, credential(issued.key, private)),
            (wanted.certificateChainPath, credential(issued.chain, default_mode)),
        )
        return {_inside(path, "podCertificate"): file for path, file in parts if path}
    if source.ByteSize():  # a later release of Kubernetes may add sources
        raise ContainerConfigError("this node does not know the type of a projected source")
    return {}


async def _trust_anchors(pod: Pod, source: ClusterTrustBundleProjection, objects: PodSources) -> bytes:
    """Return the certificates of the selected ClusterTrustBundles in PEM, without duplicates and comments."""
    if source.name:
        bundles = await objects.trust_bundles(pod, name=source.name)
        missing = f'clustertrustbundle "{source.name}" not found'
    else:  # an absent selector selects nothing, and an empty one everything
        of_signer = (
            await objects.trust_bundles(pod, signer=source.signerName) if source.HasField("labelSelector") else []
        )
        matches = compile_selector(source.labelSelector)
        bundles = [one for one in of_signer if matches(one.labels)]
        missing = f"no ClusterTrustBundle of signer {source.signerName} matches the label selector"
    if not bundles and not source.optional:
        raise MissingError(missing)
    anchors = {anchor for bundle in bundles for anchor in _CERTIFICATE.findall(bundle.pem)}
    return "".join(f"{anchor}\n" for anchor in sorted(anchors)).encode()


def plugin_of(volume: Volume) -> str:
    """Return the kind of a volume for metrics: the name of the kubelet's plugin, and one name for all claims."""
    kind = next((field.name for field, _ in volume.volumeSource.ListFields()), "unknown")
    return _PLUGINS.get(kind, f"kubernetes.io/{kind}")


def _is_made_of_objects(volume: Volume) -> bool:
    kinds = [field.name for field, _ in volume.volumeSource.ListFields()]
    return not _MADE_OF_OBJECTS.isdisjoint(kinds)


def _has_secrets(volume: Volume) -> bool:
    kinds = ("secret", "serviceAccountToken", "podCertificate")
    return any(source.HasField(kind) for source in _projections(volume)[1] for kind in kinds)  # type: ignore[arg-type]


def _is_written(directory: Path) -> bool:
    return not secret_memory.is_lost(directory) and (directory / volume_files.DATA).is_symlink()


def _projections(volume: Volume) -> tuple[int, Iterable[VolumeProjection]]:
    """Return the default file mode of a volume, and its sources. All volumes with files from objects are treated as
    projected volumes."""
    source = volume.volumeSource
    if source.HasField("projected"):
        of: object = source.projected
        sources: Iterable[VolumeProjection] = source.projected.sources
    elif source.HasField("secret"):
        of = source.secret
        secret = SecretProjection(items=source.secret.items, optional=source.secret.optional)
        secret.localObjectReference.name = source.secret.secretName
        sources = [VolumeProjection(secret=secret)]
    elif source.HasField("configMap"):
        of = source.configMap
        config_map = ConfigMapProjection(
            localObjectReference=source.configMap.localObjectReference,
            items=source.configMap.items,
            optional=source.configMap.optional,
        )
        sources = [VolumeProjection(configMap=config_map)]
    else:
        of = source.downwardAPI
        sources = [VolumeProjection(downwardAPI=DownwardAPIProjection(items=source.downwardAPI.items))]
    return (of.defaultMode if of.HasField("defaultMode") else 0o644), sources  # type: ignore[attr-defined]


def _keys(
    kind: str,
    name: str,
    source: ConfigMapProjection | SecretProjection,
    content: Mapping[str, bytes] | None,
    default_mode: int,
) -> Iterator[tuple[str, VolumeFile]]:
    """Yield the files for the keys of an object."""
    if content is None:
        if not source.optional:
            raise MissingDataError(f'{kind.lower()} "{name}" not found')
        return
    for item in source.items or [KeyToPath(key=key, path=key) for key in content]:
        if item.key in content:
            mode = item.mode if item.HasField("mode") else default_mode
            yield _inside(item.path, "items.path"), VolumeFile(content[item.key], mode)
        elif not source.optional:
            raise MissingDataError(f"{kind} {name} has no key {item.key!r}")


def _fields(
    pod: Pod, source: DownwardAPIProjection, default_mode: int, facts: LocalPodInfo
) -> Iterator[tuple[str, VolumeFile]]:
    for item in source.items:
        path = item.fieldRef.fieldPath
        if item.HasField("resourceFieldRef"):
            text = resource_value(item.resourceFieldRef, pod, "", facts)
        elif path in _WHOLE_MAPS:
            values = pod.metadata.labels if path == "metadata.labels" else pod.metadata.annotations
            text = "\n".join(f"{key}={json.dumps(values[key], ensure_ascii=False)}" for key in sorted(values))
        else:
            text = field_value(item.fieldRef, pod, facts)
        mode = item.mode if item.HasField("mode") else default_mode
        yield _inside(item.path, "items.path"), VolumeFile(text.encode(), mode)


def _containers(pod: Pod) -> list[Container]:
    return [*pod.spec.initContainers, *pod.spec.containers, *ephemeral_containers(pod)]


def _mounted(pod: Pod) -> set[str]:
    devices = {device.name for one in _containers(pod) for device in one.volumeDevices}
    return devices | {mount.name for one in _containers(pod) for mount in one.volumeMounts}


def _check_mode(container: Container, name: str, *, is_block: bool) -> None:
    """Raise VolumeError if a container uses a device as a directory, or the reverse. Kubernetes uses the same text."""
    if is_block and any(one.name == name for one in container.volumeMounts):
        raise VolumeError(f"volume {name} has volumeMode Block, but is specified in volumeMounts")
    if not is_block and any(one.name == name for one in container.volumeDevices):
        raise VolumeError(f"volume {name} has volumeMode Filesystem, but is specified in volumeDevices")


def _credential(pod: Pod, data: bytes, mode: int) -> VolumeFile:
    """Return the file of a token or certificate. If all containers name the same user, or the pod has ``fsGroup``,
    only that user and that group can read the file."""
    of_pod = pod.spec.securityContext
    # Whoever adds an ephemeral container must not change who can read the files of the running containers.
    contexts = (one.securityContext for one in (*pod.spec.initContainers, *pod.spec.containers))
    default = of_pod.runAsUser if of_pod.HasField("runAsUser") else None
    users = {own.runAsUser if own.HasField("runAsUser") else default for own in contexts}
    owner = users.pop() if len(users) == 1 and os.geteuid() == 0 else None
    is_private = owner is not None or _group_of(pod) is not None
    return VolumeFile(data, 0o600 if is_private else mode, owner)


def _for_its_readers(pod: Pod, mode: int) -> int:
    """Return the mode of a Secret's file. If all containers run as the agent's user, who owns the file, other users
    cannot read it."""
    contexts = (
        pod.spec.securityContext,
        *(c.securityContext for c in (*pod.spec.initContainers, *pod.spec.containers)),
    )
    others = any(context.HasField("runAsUser") or context.HasField("runAsGroup") for context in contexts)
    # An image may specify a user.
    others |= any(container.image != HOST_IMAGE for container in (*pod.spec.initContainers, *pod.spec.containers))
    return mode if others and (os.geteuid() == 0 or subordinate_ids.find().as_root) else mode & 0o700


def _group_of(pod: Pod) -> int | None:
    """Return the group that can read the files in addition to their owner. None if there is none."""
    context = pod.spec.securityContext
    return context.fsGroup if context.HasField("fsGroup") and os.geteuid() == 0 else None


def _use_of(volume: Volume, containers: Iterable[Container]) -> VolumeUse:
    with_sub_path: set[str] = set()
    mount_points: set[PurePosixPath] = set()
    for container in containers:
        for mount in container.volumeMounts:
            if mount.name != volume.name:
                continue
            if PurePosixPath(mount.subPath or mount.subPathExpr).parts:
                with_sub_path.add(container.name)
            else:
                mount_points.update(_mount_points_below(mount.mountPath, container))
    return VolumeUse(with_sub_path, mount_points)


def _mount_points_below(mount_path: str, container: Container) -> Iterator[PurePosixPath]:
    """Yield the mount points inside a mount. Leave out the volume's own entries, such as ``..data``, which must stay
    links."""
    outer = PurePosixPath(mount_path.lstrip("/"))
    for mount in container.volumeMounts:
        path = PurePosixPath(mount.mountPath.lstrip("/"))
        if outer in path.parents and ".." not in path.parts:
            point = path.relative_to(outer)
            if not point.parts[0].startswith(".."):
                yield point


def _leads_to_volume(layout: Layout, link: Path) -> bool:
    """Return whether the link to a claim's volume exists. Raises ContainerConfigError: the volume no longer exists."""
    if link.is_symlink() and is_mount_point(layout, link.readlink()):
        return is_mounted(link.readlink())  # after a reboot, only the empty mount point is left
    if link.is_symlink() and not link.exists():
        raise ContainerConfigError(f"{link.readlink()} no longer exists on this node")
    return link.is_symlink()


def _place_of(layout: Layout, found: BoundVolume) -> Path:
    """Return the directory of a persistent volume on this node. Raises ContainerConfigError: there is none."""
    if not found.handle and not found.path.startswith("/"):
        raise ContainerConfigError(f'volume "{found.name}": this kind of volume is not supported')
    try:
        place = layout.persistent_volume(found.handle) if found.handle else Path(found.path)
    except UnsafeNameError as error:
        raise ContainerConfigError(f'volume "{found.name}": {error}') from error
    if found.is_host_path:
        _check_host_path(HostPathVolumeSource(path=found.path, type=found.type))
    elif not place.is_dir():
        raise ContainerConfigError(f'volume "{found.name}": the directory {place} does not exist on this node')
    return place


def _put_link(link: Path, place: Path) -> None:
    link.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileExistsError):  # another container of the pod has created the link meanwhile
        link.symlink_to(place)


def _check_host_path(source: HostPathVolumeSource, *, is_used: bool = False) -> None:
    path = Path(source.path)
    if not path.is_absolute():  # it would depend on the agent's working directory
        raise ContainerConfigError(f"hostPath {source.path!r}: want an absolute path")
    if source.type == "DirectoryOrCreate":
        path.mkdir(parents=True, exist_ok=True)
    elif source.type == "FileOrCreate" and not path.exists():
        path.touch(0o644)
    elif not source.type and not os.path.exists(path):
        try:
            path.mkdir(parents=True, exist_ok=True)  # as container runtimes do
        except OSError as error:
            if is_used:
                why = f"hostPath {path} does not exist, and the agent cannot create it: {error.strerror}"
                raise ContainerConfigError(why) from error
    is_type = {
        "DirectoryOrCreate": path.is_dir, "Directory": path.is_dir, "FileOrCreate": path.is_file, "File": path.is_file,
        "Socket": path.is_socket, "CharDevice": path.is_char_device, "BlockDevice": path.is_block_device,
    }.get(source.type)  # fmt: skip
    if is_type is not None and not is_type():
        raise ContainerConfigError(f"hostPath type check failed: {path} is not a {source.type}")


def oversized(layout: Layout, pod: Pod) -> str:
    """Return a message if an emptyDir of the pod exceeds its ``sizeLimit``. Empty if none does. Kubernetes uses the
    same text.

    The function reads all files in the volumes, so call it in a thread.
    """
    for volume in pod.spec.volumes:
        limit = volume.volumeSource.emptyDir.sizeLimit.string
        try:
            bytes_max = to_whole(limit or "0")
        except ValueError:  # earlier releases did not validate the text, because it had no effect
            continue
        if bytes_max > 0 and disk_bytes(layout.volume(pod.metadata.uid, volume.name)) > bytes_max:
            return f'Usage of EmptyDir volume "{volume.name}" exceeds the limit "{limit}".'
    return ""


def mounts_of(layout: Layout, pod: Pod, container: Container, env: Mapping[str, str]) -> list[Mount]:
    """Return the mounts of a container. A missing subPath becomes a directory, except in an image.

    Raises:
        ContainerConfigError: a volume or path is invalid.
        OSError: a disk operation failed.
    """
    volumes = {volume.name: volume for volume in pod.spec.volumes}
    mounts = []
    for mount in container.volumeMounts:
        if mount.name not in volumes:
            raise ContainerConfigError(f"volumeMount {mount.name!r}: the pod has no such volume")
        volume, inside = volumes[mount.name], ""
        source = _directory(layout, pod, volume)
        _check_mode(container, mount.name, is_block=RAW_DEVICES.contains(layout, source))
        if PurePosixPath(sub_path := mount.subPath or _expanded(mount.subPathExpr, env)).parts:  # "." has no parts
            inside = _inside(sub_path, "subPath")
            if not volume.volumeSource.HasField("image"):
                _make_sub_path(layout, pod, volume, inside)
            if _is_made_of_objects(volume):
                inside = volume_files.kept_part(source, container.name, inside)
        read_only = mount.readOnly or _is_made_of_objects(volume) or volume.volumeSource.persistentVolumeClaim.readOnly
        relabel = source.is_relative_to(layout.root) and not is_nfs_mount_point(layout, source)
        path = "/" + _inside(mount.mountPath, "mountPath")
        if volume.volumeSource.HasField("image"):
            mounts.append(Mount(path, source, inside, read_only=True, image=volume.volumeSource.image))
        else:
            recursive = mount.readOnly and mount.recursiveReadOnly in ("Enabled", "IfPossible")
            mounts.append(Mount(path, source, inside, read_only, relabel, recursive=recursive))
    for device in container.volumeDevices:
        if device.name not in volumes:
            raise ContainerConfigError(f"volumeDevice {device.name!r}: the pod has no such volume")
        source = _directory(layout, pod, volumes[device.name])
        _check_mode(container, device.name, is_block=RAW_DEVICES.contains(layout, source))
        path = "/" + _inside(device.devicePath, "devicePath")
        read_only = volumes[device.name].volumeSource.persistentVolumeClaim.readOnly
        mounts.append(Mount(path, source / DEVICE_FILE, read_only=read_only, is_device=True))
    return mounts


def _make_sub_path(layout: Layout, pod: Pod, volume: Volume, inside: str) -> None:
    """Create a subPath unless it exists. It is open to all users in an emptyDir, a claim or an NFS export, and
    otherwise has the mode of its volume."""
    source = _directory(layout, pod, volume)
    if is_nfs_mount_point(layout, source):
        os.statvfs(source)  # no cache answers this, so the wait is here, and not later in the runtime
    top, part = Path(os.path.realpath(source)), Path(os.path.realpath(source / inside))
    if not part.is_relative_to(top):
        raise ContainerConfigError(f"subPath {inside!r}: a symbolic link leads out of volume {volume.name!r}")
    if not part.exists():
        mode = stat.S_IMODE(top.stat().st_mode)
        is_for_all = volume.volumeSource.HasField("emptyDir") or _is_linked(pod, volume)
        try:
            make_directory(top, part.relative_to(top), mode | 0o777 if is_for_all else mode)
        except OSError as error:
            raise ContainerConfigError(
                f"cannot create the subPath {part} of volume {volume.name!r}: {error.strerror}"
            ) from error


def _expanded(expression: str, env: Mapping[str, str]) -> str:
    """Return a ``subPathExpr`` with expanded variables. Raises ContainerConfigError: a variable is missing, or the
    result is no relative path."""
    if missing := sorted(name for name in references(expression) if not env.get(name)):
        raise ContainerConfigError(f"subPathExpr {expression!r}: missing value for {', '.join(missing)}")
    path = expand(expression, env)
    if path.startswith("/"):
        raise ContainerConfigError(f"subPathExpr {expression!r}: {path!r} must not be an absolute path")
    return path


def _directory(layout: Layout, pod: Pod, volume: Volume) -> Path:
    if volume.volumeSource.HasField("hostPath"):
        return Path(volume.volumeSource.hostPath.path)
    directory = layout.volume(pod.metadata.uid, volume.name)
    return directory.readlink() if _is_linked(pod, volume) else directory


def _is_linked(pod: Pod, volume: Volume) -> bool:
    """Whether the pod's directory has only a link to the volume."""
    return volume.volumeSource.HasField("nfs") or bool(claim_name(pod, volume))


def _inside(path: str, field: str) -> str:
    relative = PurePosixPath(path.lstrip("/"))
    if not relative.parts or ".." in relative.parts or "\0" in path:
        raise ContainerConfigError(f"{field} {path!r}: want a path below '/', without '..'")
    return str(relative)
