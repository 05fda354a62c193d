"""The probe that keeps a node away until it is known whether its pods are replaced."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from chaos.cluster.observe import ObservedPod
from chaos.run.trial import Trial
from controlplane.client import NotFoundError
from controlplane.kube.objects import node_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod

__all__ = ["pods_replaced", "unschedulable"]

_NOTICED_S: Final = 30.0
#: The time in which controllers react: they create replacements for the pods of a node that is not Ready.
_REACTION_S: Final = 1.0
_POLL_S: Final = 0.2


def unschedulable(pod: Pod) -> str:
    """Return the scheduler's reason why the pod has no node, or an empty string."""
    if pod.spec.nodeName or pod.status.nominatedNodeName:
        return ""
    found = (one for one in pod.status.conditions if one.type == "PodScheduled" and one.status == "False")
    return next((one.message or one.reason for one in found), "")


async def pods_replaced(trial: Trial, within_s: float = 30.0, at_least_s: float = 0.0) -> bool:
    """Wait until each replacement of a pod of the victims is Ready or fits on no node, but at most ``within_s``. Pods
    that wait for their node, as those with volumes do, are not waited for. ``judge.replacements`` judges the result.

    Args:
        at_least_s: the shortest time from the fault until the probe returns.

    Raises:
        DeviationError: the control plane does not notice a lost node.
    """
    cluster, clock = trial.cluster, trial.cluster.clock
    victims = {name for active in trial.active for name in active.entry.injection.victims}
    lost = {
        name for one in trial.active if one.entry.injection.fault != "drain" for name in one.entry.injection.victims
    }
    known = {pod.uid for pod in cluster.seen.pods}
    if any(pod.node in lost for pod in cluster.seen.pods):
        await trial.until(lambda: _are_not_ready(trial, lost), _NOTICED_S, "the control plane notices the lost node")
        await clock.sleep(_REACTION_S)
    deadline_s = trial.now_s() + within_s
    while True:
        await clock.sleep(_POLL_S)
        new = [pod for pod in cluster.pods.views() if pod.uid not in known and pod.node not in victims]
        starting = [pod for pod in new if not pod.ready and not pod.deleting]
        pending = [one for pod in starting if not pod.node and (one := await _read(trial, pod)) and unschedulable(one)]
        if len(pending) == len(starting) or trial.now_s() > deadline_s:
            break
    await clock.sleep(max(_REACTION_S if pending else 0.0, trial.last_fault_s + at_least_s - trial.now_s()))
    return True


async def _are_not_ready(trial: Trial, nodes: set[str]) -> bool:
    await trial.cluster.clock.sleep(_POLL_S)
    listed = await trial.cluster.patiently(lambda: trial.cluster.client.list(Node))
    return not any(node_is_ready(node) for node in listed.items if node.metadata.name in nodes)


async def _read(trial: Trial, pod: ObservedPod) -> Pod | None:
    cluster, name = trial.cluster, pod.name.removesuffix(f".{pod.namespace}")
    with suppress(NotFoundError):
        return await cluster.patiently(lambda: cluster.client.get(Pod, name, namespace=pod.namespace))
    return None
