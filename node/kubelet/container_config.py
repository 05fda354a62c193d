"""Creates the runtime's configuration of a container from its pod: the environment, volumes, user and limits.

The ``process`` runtime treats limits as follows. A memory limit applies to the memory in use. A CPU limit applies only
on machines with control groups. CPU requests weigh containers against each other (``node.runtime.run_limits``).
The pod's annotation ``quarterdeck.dev/open-files-max`` sets RLIMIT_NOFILE.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final, Literal

from controlplane.base.clock import Clock
from controlplane.kube.agent_support import unsupported_in_pod
from controlplane.kube.protections import Protection
from controlplane.kube.quantity import to_nano
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod
from node.dns.pod_names import PodNames, hostname_of
from node.kubelet.api_variables import ApiVariables
from node.kubelet.ignored_fields import ignored_fields
from node.kubelet.service_links import ServiceLinks
from node.layout import Layout
from node.rules.environment import ContainerConfigError, LocalPodInfo, build_env, config_maps_of, expand, secrets_of
from node.rules.resize import ContainerSize
from node.runtime.base import (
    HOST_IMAGE,
    NO_SANDBOX,
    ContainerConfig,
    ContainerRuntimeError,
    CreateError,
    Mount,
    RuntimeFeatures,
)
from node.storage.mount_options import saved_restrictions
from node.storage.pod_sources import NotNowError, PodSources
from node.storage.shared_memory_volumes import has_shared_memory, make_in_shared_memory
from node.storage.volumes import PodVolumes, VolumeError

__all__ = ["OPEN_FILES_ANNOTATION", "ContainerConfigs", "user_of"]

OPEN_FILES_ANNOTATION: Final = "quarterdeck.dev/open-files-max"
_NICE_WITHOUT_REQUEST: Final = 5


class ContainerConfigs:
    """Creates a :class:`ContainerConfig` for each container of this node's pods."""

    def __init__(
        self,
        layout: Layout,
        sources: PodSources,
        *,
        clock: Clock,
        node_name: str,
        host_ip: str,
        allocatable: Callable[[], Mapping[str, str]] = dict,
        api: ApiVariables | None = None,
        links: ServiceLinks | None = None,
        names: PodNames | None = None,
        images: bool = False,
        in_memory: bool = False,
        keeps_memory: bool = False,
        features: Callable[[], RuntimeFeatures] = RuntimeFeatures,
        formats_devices: bool = False,
        is_alone: Callable[[], bool] = lambda: False,
    ) -> None:
        """
        Args:
            allocatable: returns the node's allocatable resources by name.
            api, links: provide the variables of the API and of other Services; None: pods do not get these variables.
            names: creates the files by which pods resolve names; None: pods do not get these files.
            images: all containers use the files and users of their images, not those of this machine.
            in_memory: volumes with the medium ``Memory`` get a tmpfs. Otherwise they are in /dev/shm if possible.
            keeps_memory: such volumes must leave memory for the machine.
            features: returns the features of the runtime.
            formats_devices: ``--format-blank-devices``.
            is_alone: returns whether the node starts pods without a majority.
        """
        self._features = features
        self._allocatable = allocatable
        self._api = api
        self._links = links
        self._names = names
        self._layout = layout
        self._sources = sources
        self._volumes = PodVolumes(
            layout,
            sources,
            clock,
            in_memory=in_memory,
            keeps_memory=keeps_memory,
            formats_devices=formats_devices,
            is_alone=is_alone,
            has_mounts=lambda: Protection.MOUNTS not in features().lacking,
        )
        self._images = images
        self._in_memory = in_memory
        self._uses_shared_memory = not in_memory and has_shared_memory()
        self._node_name = node_name
        self._host_ip = host_ip

    async def make(self, pod: Pod, container: Container, ip: str, attempt: int) -> ContainerConfig:
        """Create the configuration of one run of a container, and the pod's volumes.

        Raises:
            ContainerConfigError: agents do not support a field of the pod, or an object that the pod refers to does not
                exist or cannot be read now.
            CreateError: a disk operation failed, or a quantity or annotation is invalid.
        """
        if unsupported := unsupported_in_pod(pod.spec):
            refusal = VolumeError if unsupported.startswith("spec.volumes") else ContainerConfigError
            raise refusal(f"this node's agent does not support {unsupported}; the pod needs a kubelet")
        api = await self._api.get() if self._api is not None else {}
        links = await self._links.get(pod) if self._links is not None else {}
        has_image = self._images or container.image != HOST_IMAGE
        facts = self._facts(pod, ip, {**api, **links}, has_image=has_image)
        run_as = () if has_image else user_of(pod, container, os.geteuid(), os.getegid())
        try:
            if self._uses_shared_memory:
                make_in_shared_memory(self._layout, pod)
            await self._volumes.make(pod, facts)
            config_maps = {one: await self._sources.config_map(pod, one) for one in sorted(config_maps_of(container))}
            secrets = {one: await self._sources.secret(pod, one) for one in sorted(secrets_of(container))}
            env = build_env(pod, container, facts, config_maps, secrets, await self._volumes.env_files(pod, container))
            mounts = self._with_options(pod, container, await self._volumes.mounts(pod, container, env))
            files = self._names.make(pod, ip, mounts, has_image=has_image) if self._names is not None else []
        except OSError as error:
            raise CreateError("CreateContainerError", f"volumes: {error}") from error
        if container.tty:
            env = {"TERM": "xterm", **env}
        if has_image and container.securityContext.readOnlyRootFilesystem:
            files = [replace(one, read_only=one.path != "/etc/hosts") for one in files]
        if not self._images and any(one.is_device and one.read_only for one in mounts):
            # A read-only mount does not prevent writes to a device.
            raise VolumeError("a readOnly claim in volumeDevices needs an agent with --runtime cri")
        for one in mounts:
            is_plain = not one.options or (self._images and one.options == ("ro",))
            if not is_plain and Protection.MOUNT_OPTIONS in self.lacking():
                needs = Protection.MOUNT_OPTIONS.needs
                raise VolumeError(f"the mount options {','.join(one.options)} of {one.path} need {needs}")
        if not self._has_recursive_mounts(pod):
            mounts = [replace(one, recursive=False) for one in mounts]
        argv = tuple(expand(part, env) for part in (*container.command, *container.args))
        if any("\0" in part for part in argv):
            raise ContainerConfigError("command and args cannot contain a NUL character")
        try:
            requests = container.resources.requests
            asks_cpu = "cpu" in requests and to_nano(requests["cpu"].string) > 0
            open_files = int(pod.metadata.annotations.get(OPEN_FILES_ANNOTATION, "0"))
        except ValueError as error:
            raise CreateError("CreateContainerError", f"resources: {error}") from error
        pulls = has_image or any(mount.image is not None for mount in mounts)
        size = ContainerSize.of(pod, container)
        return ContainerConfig(
            name=container.name,
            attempt=attempt,
            image=container.image,
            argv=argv,
            env=env,
            working_dir=container.workingDir,
            links={mount.path.lstrip("/"): mount.source / mount.inside for mount in mounts if mount.image is None},
            mounts=[*mounts, *files],
            run_as=run_as,
            stdin=container.stdin,
            stdin_once=container.stdinOnce,
            tty=container.tty,
            hostname=hostname_of(pod),
            memory_bytes_max=size.limit("memory"),
            cpu_millis_max=size.limit("cpu"),
            open_files_max=open_files,
            nice=0 if asks_cpu else _NICE_WITHOUT_REQUEST,
            stop_signal=container.lifecycle.stopSignal or "SIGTERM",
            pod=pod,
            container=container,
            pull_credentials=await self._pull_credentials(pod) if pulls else (),
        )

    def _with_options(self, pod: Pod, container: Container, mounts: list[Mount]) -> list[Mount]:
        """Add ``bindMountOptions``, and the restrictions of PersistentVolumes. The mounts begin with those of
        ``volumeMounts``. Raises OSError."""
        restricted = list(mounts)
        for index, asked in enumerate(container.volumeMounts):
            options = (*saved_restrictions(self._layout.volume(pod.metadata.uid, asked.name)), *asked.bindMountOptions)
            read_only = mounts[index].read_only or "ro" in options
            restricted[index] = replace(mounts[index], options=options, read_only=read_only)
        return restricted

    def ignored_fields(self, pod: Pod) -> list[str]:
        """Return the fields of a pod that have no effect on this node."""
        if unsupported_in_pod(pod.spec):
            return []  # the pod does not run at all
        return ignored_fields(pod.spec, has_cri=self._images)

    def lacking(self) -> Mapping[Protection, str]:
        """Return the protections that this node cannot enforce, each with its cause if that is known."""
        features = self._features()
        supported = {
            Protection.STRICT_GROUPS: features.groups_policy,
            Protection.RECURSIVE_MOUNTS: features.recursive_read_only,
            Protection.MEMORY_VOLUMES: self._in_memory or self._uses_shared_memory,
        }
        return {**{one: "" for one, is_supported in supported.items() if not is_supported}, **features.lacking}

    def _has_recursive_mounts(self, pod: Pod) -> bool:
        return self._features().recursive_read_only and not pod.spec.runtimeClassName

    async def find_handler(self, pod: Pod) -> str:
        """Return the runtime handler of the pod's RuntimeClass. Empty if the pod names no RuntimeClass.

        Raises:
            ContainerRuntimeError: the RuntimeClass does not exist any more, or cannot be read now.
        """
        name = pod.spec.runtimeClassName
        if not name:
            return ""
        try:
            handler = await self._sources.runtime_handler(pod, name)
        except NotNowError as error:
            raise ContainerRuntimeError(NO_SANDBOX, str(error)) from error
        if not handler:  # classes of earlier releases may have no handler
            why = "not found" if handler is None else "has no handler"
            raise ContainerRuntimeError(NO_SANDBOX, f'runtimeclass.node.k8s.io "{name}" {why}')
        return handler

    async def _pull_credentials(self, pod: Pod) -> list[bytes]:
        """Return the credentials from the pod's pull secrets. Skip missing Secrets, because a failed pull reports the
        problem."""
        secrets = [await self._sources.secret(pod, one.name) for one in pod.spec.imagePullSecrets]
        keys = (".dockerconfigjson", ".dockercfg")
        return [secret.data[key] for secret in secrets if secret is not None for key in keys if key in secret.data]

    async def refresh(self, pod: Pod, ip: str, sources: PodSources) -> None:
        """Update the volumes of a running pod. Raises OSError."""
        await self._volumes.refresh(pod, self._facts(pod, ip, {}), sources)

    def _facts(self, pod: Pod, ip: str, api: Mapping[str, str], *, has_image: bool = False) -> LocalPodInfo:
        return LocalPodInfo(
            node_name=self._node_name,
            host_ip=self._host_ip,
            pod_ip=ip,
            volumes_dir=self._layout.volumes(pod.metadata.uid),
            path="" if has_image else os.environ.get("PATH", os.defpath),
            allocatable=self._allocatable(),
            api=api,
            hostname=hostname_of(pod) or os.uname().nodename,
        )


def user_of(pod: Pod, container: Container, agent_uid: int, agent_gid: int) -> tuple[int, ...]:
    """Return the container's user, group and supplementary groups. Empty if the container runs as the agent's user.

    Raises:
        ContainerConfigError: the container would run as root despite ``runAsNonRoot``, or the agent cannot switch to
            the user.
    """
    of_pod, own = pod.spec.securityContext, container.securityContext

    def asked(name: Literal["runAsUser", "runAsGroup", "runAsNonRoot"]) -> int | None:
        if own.HasField(name):
            return int(getattr(own, name))
        return int(getattr(of_pod, name)) if of_pod.HasField(name) else None

    uid, gid = asked("runAsUser"), asked("runAsGroup")
    if asked("runAsNonRoot") and (agent_uid if uid is None else uid) == 0:
        why = "container has runAsNonRoot and image will run as root"
        if uid is not None:
            why = "container's runAsUser breaks non-root policy"
        meta = pod.metadata
        raise ContainerConfigError(
            f'{why} (pod: "{meta.name}_{meta.namespace}({meta.uid})", container: {container.name})'
        )
    if uid in (None, agent_uid) and gid in (None, agent_gid):
        return ()
    if agent_uid != 0:
        raise ContainerConfigError(
            f"runAsUser {agent_uid if uid is None else uid}, runAsGroup {agent_gid if gid is None else gid}: the "
            f"agent of this node runs as {agent_uid}:{agent_gid}, and only an agent that runs as root can switch users"
        )
    further = [*of_pod.supplementalGroups, *([of_pod.fsGroup] if of_pod.HasField("fsGroup") else [])]
    return (uid or 0, gid or 0, *further)
