"""Finds the workloads that run only because agents ignored what their pods ask for, or what a kubelet forbids."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from pathlib import PurePosixPath
from typing import Final

from controlplane.kube.node_kinds import HOST_IMAGE, runs_only_images, runs_our_agent
from controlplane.kube.node_selection import selects_node
from controlplane.kube.protections import FieldPath, Protection, demands_of, lacked_by, unmet
from controlplane.kube.sysctls import unsafe_sysctls
from controlplane.pb.k8s.core_v1_pb2 import Node, PodSpec
from controlplane.qd.old_access import grants
from controlplane.qd.old_access.old_cluster import OldCluster, PodSource
from controlplane.qd.old_access.reliance import Reliance

__all__ = ["find_unprotected_pods"]

_STORAGE: Final = "ephemeral-storage"
#: The paths in /dev that an unprivileged container can still use.
_USABLE: Final = ("full", "hugepages", "log", "mqueue", "null", "random", "shm", "tty", "urandom", "zero")


def find_unprotected_pods(cluster: OldCluster) -> Iterator[Reliance]:
    """Workloads that only kubelets can get are left out. A grant removes the fields from the workload."""
    nodes = cluster.all(Node)
    for source in cluster.pod_sources():
        spec = source.spec
        selected = [one for one in nodes if spec.nodeName in ("", one.metadata.name) and selects_node(spec, one)]
        agents = list(filter(runs_our_agent, selected))
        if selected and not agents:
            continue
        yield from _refused(source, {one for node in agents for one in _will_lack(node, is_local=cluster.is_local)})
        yield from _with_unsafe_sysctls(source)
        yield from _with_new_storage_limits(source)
        if not all(map(runs_only_images, agents)):
            yield from _with_devices(source)


def _will_lack(node: Node, *, is_local: bool) -> set[Protection]:
    """Return the protections that a node will lack after its upgrade, as far as its object shows them."""
    gained = {Protection.HOST_IMAGE_LIMITS, *(() if runs_only_images(node) else [Protection.MOUNT_OPTIONS])}
    return (set(lacked_by(node)) - gained) | ({Protection.HOST_IMAGE_NETWORK} if is_local else set())


def _refused(source: PodSource, lacking: Collection[Protection]) -> Iterator[Reliance]:
    demands = unmet(demands_of(source.pod.metadata.annotations, source.spec), lacking)
    if fields := {one.path: one.field for one in demands if not one.is_default}:
        effect = f"runs without {', '.join(fields.values())}, and new pods will not start where that is not enforced"
        yield _with_removal(source, effect, list(fields))


def _with_unsafe_sysctls(source: PodSource) -> Iterator[Reliance]:
    """This gives no grant, because the stored state does not show the agents' flags."""
    if names := unsafe_sysctls(source.spec):
        command = f"qd server --node-arg=--allowed-unsafe-sysctls={','.join(names)}"
        yield Reliance(str(source), f"new pods will be rejected unless their machines allow the sysctls: {command}")


def _with_new_storage_limits(source: PodSource) -> Iterator[Reliance]:
    """The limit of an init container that ends matters only if it becomes the limit of the whole pod. This gives no
    grant, because most clusters of 0.8.0 and later enforce these limits already."""
    is_limited = any(_STORAGE in one.resources.limits for one in source.spec.containers)
    names = [
        one.name
        for one in source.spec.initContainers
        if _STORAGE in one.resources.limits and (one.restartPolicy == "Always" or not is_limited)
    ]
    if names:
        effect = f"its pods will be evicted if they exceed the {_STORAGE} limit of {', '.join(names)}"
        yield Reliance(str(source), f"{effect}; raise that limit if it is too low")


def _with_devices(source: PodSource) -> Iterator[Reliance]:
    devices = _devices_of(source.spec)
    for container in (*source.spec.initContainers, *source.spec.containers):
        paths = [devices[mount.name] for mount in container.volumeMounts if mount.name in devices]
        if paths and container.image != HOST_IMAGE and not container.securityContext.privileged:
            effect = f"after its next start, container {container.name} cannot open devices in {', '.join(paths)}"
            yield Reliance(str(source), f"{effect}; if it needs them, set its securityContext.privileged")


def _devices_of(spec: PodSpec) -> dict[str, str]:
    """Return the host paths that have devices, by the name of their volume."""
    found = {}
    for volume in spec.volumes:
        path = volume.volumeSource.hostPath.path
        parts = PurePosixPath(path).parts
        if parts[:2] == ("/", "dev") and not any(part in _USABLE for part in parts[2:3]):
            found[volume.name] = path
    return found


def _with_removal(source: PodSource, effect: str, paths: Sequence[FieldPath]) -> Reliance:
    if not source.can_change:
        return Reliance(str(source), f"{effect}; to change that, create it again without that setting")
    pointers = ["".join(f"/{str(step).replace('~', '~0').replace('/', '~1')}" for step in path) for path in paths]
    return Reliance(str(source), effect, grants.remove_fields(source.owner, [source.pointer + one for one in pointers]))
