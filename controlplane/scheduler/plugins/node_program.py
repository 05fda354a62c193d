"""The plugin for the program that runs a node's pods: our agent or a kubelet."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from controlplane.kube.agent_support import unsupported_in_pod
from controlplane.kube.node_kinds import needs_host_programs, runs_only_images, runs_our_agent
from controlplane.kube.protections import Protection, ProtectionDemand, lacked_by
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.scheduler.plugins.base import Exclusion, PendingPod, Plugin, Scores

__all__ = ["NodeProgram"]


class _Program(Enum):
    #: The node cannot run ``image: host``.
    ONLY_IMAGES = auto()
    #: The node runs our agent, which cannot run all that a kubelet can.
    OUR_AGENT = auto()


@dataclass(frozen=True, slots=True)
class _Lacks:
    protection: Protection


class _Needs(NamedTuple):
    host_programs: bool
    #: The field of the pod or of its volumes that our agents cannot run; empty if there is none.
    unsupported: str
    demands: tuple[ProtectionDemand, ...]
    has_runtime_class: bool


class NodeProgram(Plugin[_Needs]):
    """Exclude nodes whose program cannot run the pod, or cannot enforce what the pod asks for."""

    #: Only ``NodeReady`` counts more.
    weight = 100

    @staticmethod
    def pod_key(pod: PendingPod) -> _Needs:
        host_programs = needs_host_programs(pod.spec)
        unsupported = unsupported_in_pod(pod.spec) or pod.claims.unsupported
        return _Needs(host_programs, unsupported, pod.demands, bool(pod.spec.runtimeClassName))

    @staticmethod
    def node_facts(node: Node) -> Iterator[Hashable]:
        if runs_only_images(node):
            yield _Program.ONLY_IMAGES
        if runs_our_agent(node):
            yield _Program.OUR_AGENT
            yield from map(_Lacks, lacked_by(node))

    def filter(self, nodes: int) -> Iterator[Exclusion]:
        if self.key.host_programs:
            yield "node(s) cannot run `image: host`", self.snapshot.having(_Program.ONLY_IMAGES)
        if self.key.unsupported:
            reason = f"node(s) run Quarterdeck's agent, which does not support {self.key.unsupported}"
            yield reason, self.snapshot.having(_Program.OUR_AGENT)
        for demand in self.key.demands:
            if lacking := self.snapshot.having(_Lacks(demand.protection)):
                yield f"node(s) cannot enforce {demand.refusal}", lacking

    def score(self, nodes: int) -> Iterator[Scores]:
        """The default runtime refuses a RuntimeClass. But Kubernetes' conformance tests demand that such a pod is
        scheduled, so these nodes only come last."""
        if self.key.has_runtime_class:
            refusing = self.snapshot.having(_Program.OUR_AGENT) & ~self.snapshot.having(_Program.ONLY_IMAGES)
            yield {100: nodes & ~refusing}
