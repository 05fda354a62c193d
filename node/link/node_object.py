"""Creates the Node object that an agent sends in its Hello. The control plane adds conditions and the pod range."""

from __future__ import annotations

import os
import platform
import shutil
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

import psutil

from controlplane.base.processes.process import version
from controlplane.kube.agent_support import DECLARED_FEATURES
from controlplane.kube.objects import SHUTTING_DOWN
from controlplane.kube.protections import Protection, declared
from controlplane.pb.k8s.core_v1_pb2 import Node, NodeCondition, Taint
from controlplane.pb.k8s.resource_pb2 import Quantity
from node.config import AgentConfig
from node.images.platforms import platform_here
from node.runtime.base import Runtime, features_of

__all__ = ["node_object", "resources_of", "why_not_ready"]

_PODS_MAX: Final = 110


def node_object(
    config: AgentConfig,
    runtime: Runtime,
    *,
    agent_port: int,
    pressures: Iterable[str] = (),
    lacking: Collection[Protection] = (),
) -> Node:
    """Return the Node object of this agent. ``pressures`` are the types of the node's pressure conditions that are
    true. ``lacking`` are the protections that it cannot enforce."""
    node = Node()
    node.metadata.name = config.name
    machine = platform_here().split("/")[1]
    node.metadata.labels.update(
        {
            "kubernetes.io/hostname": config.name,
            "kubernetes.io/os": platform.system().lower(),
            "kubernetes.io/arch": machine,
            **config.labels,
        }
    )
    node.spec.taints.extend(Taint(key=t.key, value=t.value, effect=t.effect) for t in config.taints)
    if config.provider_id:
        node.spec.providerID = config.provider_id
    status = node.status
    for name, quantity in resources_of(config).items():
        status.capacity[name].CopyFrom(Quantity(string=quantity))
        status.allocatable[name].CopyFrom(Quantity(string=quantity))
    status.addresses.add(type="InternalIP", address=config.host_ip)
    status.addresses.add(type="Hostname", address=config.name)
    status.conditions.extend(NodeCondition(type=one) for one in pressures)
    status.daemonEndpoints.kubeletEndpoint.Port = agent_port
    status.declaredFeatures.extend(sorted([*DECLARED_FEATURES, *declared(lacking)]))
    features = features_of(runtime)
    status.features.supplementalGroupsPolicy = features.groups_policy
    status.runtimeHandlers.add(name="").features.recursiveReadOnlyMounts = features.recursive_read_only
    info = status.nodeInfo
    info.machineID = _read("/etc/machine-id")
    info.systemUUID = info.machineID
    info.bootID = _read("/proc/sys/kernel/random/boot_id")
    info.kernelVersion = platform.release()
    info.osImage = _os_image()
    info.containerRuntimeVersion = f"{runtime.name}://{runtime.version}"
    info.kubeletVersion = info.kubeProxyVersion = f"v{version()}"
    info.operatingSystem = platform.system().lower()
    info.architecture = machine
    return node


def why_not_ready(runtime_trouble: str, *, shutting_down: bool) -> str:
    """Return the reason why the node accepts no pods, in the kubelet's format for the Ready condition. Empty if the
    node is ready."""
    whys = [why for why in (runtime_trouble, SHUTTING_DOWN if shutting_down else "") if why]
    return whys[0] if len(whys) == 1 else f"[{', '.join(whys)}]" if whys else ""


def resources_of(config: AgentConfig) -> dict[str, str]:
    """Return the node's resources: those of the machine, replaced by the configured quantities."""
    return {
        "cpu": str(os.cpu_count() or 1),
        "memory": f"{psutil.virtual_memory().total // 1024}Ki",
        "ephemeral-storage": f"{shutil.disk_usage(config.state_dir).total // 1024}Ki",
        "pods": str(_PODS_MAX),
        **config.capacity,
    }


def _read(path: str) -> str:
    try:
        return Path(path).read_text().strip()
    except OSError:
        return ""


def _os_image() -> str:
    try:
        return platform.freedesktop_os_release().get("PRETTY_NAME", "")
    except OSError:
        return platform.system()
