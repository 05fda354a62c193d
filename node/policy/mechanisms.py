"""Which mechanism enforces the NetworkPolicies of a pod on this node, or why none does."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from controlplane.network.policy_gate import NodePolicies
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.layout import Layout
from node.proxy import nftables
from node.runtime.pod_networks import end_outdated_helper

__all__ = ["Mechanisms", "why_container_unfiltered", "why_process_unfiltered"]

_BRIDGE_FILTER: Final = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")


@dataclass(frozen=True, slots=True)
class Mechanisms:
    """How a node enforces policies.

    Attributes:
        table: the name of its nftables table; empty: the kernel filters nothing.
        file: the file for its relays; None: it has no relays.
        link: the relays find the file by this link, which leads nowhere once the node's directory is deleted.
        describe_node: returns the contents of that file, without the policies and the frontends.
        frontends: returns the endpoints of Services.
        needs_frontends: returns whether a pod has a network helper, which alone reads them.
        why_unfiltered: returns why no mechanism filters a pod that has its sandbox; empty: one does.
        has_pod: returns whether the node still has the pod with this UID.
        has_started: returns whether a container of the pod with this UID was created.
    """

    table: str
    why_unfiltered: Callable[[Pod], str]
    file: Path | None = None
    link: Path | None = None
    describe_node: Callable[[], NodePolicies] = NodePolicies
    frontends: Callable[[], Mapping[str, Sequence[tuple[str, int]]]] = dict
    needs_frontends: Callable[[], bool] = bool
    has_pod: Callable[[str], bool] = lambda _uid: True
    has_started: Callable[[str], bool] = lambda _uid: True


def why_container_unfiltered(_pod: Pod) -> str:
    """Return why the kernel cannot filter the pods of a container runtime. Empty if it can."""
    if why := nftables.missing():
        return f"the node's filter {why}"
    if _BRIDGE_FILTER.exists() and _BRIDGE_FILTER.read_text().strip() == "1":
        return ""
    return (
        "the node does not filter the traffic on its network bridge; there, run modprobe br_netfilter and "
        "sysctl net.bridge.bridge-nf-call-iptables=1"
    )


def why_process_unfiltered(layout: Layout, pod: Pod) -> str:
    """Return why a pod that runs as processes is not filtered, or an empty text. Replace its network helper if that is
    too old to filter."""
    uid = pod.metadata.uid
    if layout.pod_network(uid).exists():
        end_outdated_helper(layout, uid)
        return ""
    if layout.routed_network(uid).exists():
        return ""
    return (
        "the pod shares the network of its host; replace `image: host` with an image, or run the pod on a machine "
        "whose agent is root and has the program nft"
    )
