"""Tell from a Node object which program runs the node. All functions are pure."""

from __future__ import annotations

import re
from typing import Final

from controlplane.base.releases import refusal, why_too_old
from controlplane.pb.k8s.core_v1_pb2 import Node, PodSpec

__all__ = [
    "HOST_IMAGE",
    "has_kubelet",
    "needs_host_programs",
    "runs_only_images",
    "runs_our_agent",
    "why_agent_is_too_old",
]

#: The image name of containers that run a command of the node's machine, with the machine's files. Agents and Pod
#: Security both compare with this exact text. Other spellings, such as ``host:latest``, name ordinary images.
HOST_IMAGE: Final = "host"
#: A kubelet sets this annotation when it registers, unless ``enableControllerAttachDetach`` is off.
_KUBELET_ANNOTATION: Final = "volumes.kubernetes.io/controller-managed-attach-detach"
_CRI_RUNTIMES: Final = ("containerd://", "cri-o://", "docker://")
#: The version of an agent ends with the id of its code.
_AGENT_VERSION: Final = re.compile(r"v0\.1\.0|v.*\+[0-9a-f]{10}")


def has_kubelet(node: Node) -> bool:
    """Return whether Kubernetes' kubelet runs the node, and not one of our agents."""
    return _KUBELET_ANNOTATION in node.metadata.annotations


def runs_our_agent(node: Node) -> bool:
    """Return whether one of our agents runs the node's containers, and not a kubelet or a simulation."""
    info = node.status.nodeInfo
    if info.containerRuntimeVersion.startswith(_CRI_RUNTIMES):
        return not has_kubelet(node) and _AGENT_VERSION.fullmatch(info.kubeletVersion) is not None
    return not has_kubelet(node) and info.containerRuntimeVersion.startswith("process://")


def why_agent_is_too_old(name: str, node: Node) -> str:
    """Return why the agent of a node must not run beside this release, or an empty string."""
    build = node.status.nodeInfo.kubeletVersion
    if build == "v0.1.0" and runs_our_agent(node):
        return refusal(f"the agent of {name}", "0.2.0 or earlier")
    return why_too_old(f"the agent of {name}", build)


def runs_only_images(node: Node) -> bool:
    """Return whether the node cannot run containers with ``image: host``."""
    return has_kubelet(node) or node.status.nodeInfo.containerRuntimeVersion.startswith(_CRI_RUNTIMES)


def needs_host_programs(spec: PodSpec) -> bool:
    """Return whether a pod has a container with ``image: host``."""
    return any(container.image == HOST_IMAGE for container in (*spec.containers, *spec.initContainers))
